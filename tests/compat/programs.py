"""Runs other programs: Redis's tools and the JavaScript clients."""

from __future__ import annotations

import subprocess
from pathlib import Path

from tests.support.cluster import START_S

JAVASCRIPT = Path(__file__).with_name("node")


def run(*command: str, stdin: str | bytes = b"", timeout_s: float = START_S) -> str:
    """Runs a program that must exit with status 0 in time, and returns its output."""
    text = stdin.encode() if isinstance(stdin, str) else stdin
    done = subprocess.run(command, input=text, capture_output=True, timeout=timeout_s, check=False)
    output = done.stdout.decode(errors="replace")
    assert done.returncode == 0, (command, output, done.stderr)
    return output
