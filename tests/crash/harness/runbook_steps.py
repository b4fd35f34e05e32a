"""The shell commands and faults that the plain and the secure runbook scenarios share."""

from __future__ import annotations

import re

from tests.support.alterations import alter, replacing
from tests.support.cluster import ROOT
from tests.support.runbooks import Site

FOUNDERS = "n1 n2 n3"
WAIT_FOR_STATUS = "until respkv status --url 10.0.0.1:6379; do sleep 1; done"
WAIT_FOR_FLUSH = "until respkv backup list /var/lib/respkv-backup | grep FLUSHALL; do sleep 1; done"
MORE_THAN_ANY_DISK = str(1 << 50)
KILL = "kill -9 $(cat service.pid)"
WIPE = "systemctl stop respkv; rm -r /var/lib/respkv/*"


def corrupt_a_replica(site: Site) -> None:
    """Changes a value in the files of n3, in a way that no checksum of its own detects."""
    site.run("any", "until respkv verify --url 10.0.0.1:6379; do sleep 1; done")  # n3 has applied the writes
    site.run("n3", "systemctl stop respkv")
    alter(site["n3"].root / "var/lib/private", lambda _: b"key:0", replacing(b"v", b"w"))
    site.run("n3", f"systemctl start respkv; {WAIT_FOR_STATUS}")


def followed_in(*patterns: str) -> set[str]:
    """Returns the headings that the files under tests/ name in their calls of `follow`."""
    files = [file for pattern in patterns for file in (ROOT / "tests").glob(pattern)]
    return {title for file in files for title in re.findall(r'\.follow\("([^"]+)"', file.read_text())}
