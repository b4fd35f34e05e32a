"""An import by scan tells the reads at its source from writes, although both can change a DUMP payload."""

from __future__ import annotations

import pytest

from respkv.admin.transfer import scanning
from respkv.cli import main
from tests.compat.import_sources import Connection
from tests.support.running import respkv

MEMBERS = [f"member:{number}" for number in range(513)]  # the last one begins a resize


def test_only_a_write_between_the_scans_fails_the_import(sources, tmp_path, monkeypatch: pytest.MonkeyPatch, capsys):
    source, scan, between = sources.server("--rename-command", "PSYNC", ""), scanning._scan, []
    source.checked([("SET", "a", 1), ("SADD", "set", *MEMBERS), ("PFADD", "count", "a"), ("SET", "z", 1)])

    def scan_and_act(*args):
        yield from scan(*args)
        source.checked(between)
        between.clear()

    monkeypatch.setattr(scanning, "_scan", scan_and_act)
    with respkv(tmp_path) as port, Connection(port) as target:
        words, before = ["import", source.url, "--once", "--url", target.url], source("DUMP", "set")
        between += [("SISMEMBER", "set", "x")] * 100 + [("PFCOUNT", "count")]
        assert main(words) == 0
        assert source("DUMP", "set") != before
        assert sorted(target("SMEMBERS", "set")) == sorted(source("SMEMBERS", "set"))
        between += [("SREM", "set", "member:1"), ("SADD", "set", "member:x")]
        assert main([*words, "--replace"]) == 1
        assert "key 'set' changed during the scan" in capsys.readouterr().err
