"""An import that cannot read all of its source fails before it writes anything, unless that is allowed."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from respkv.admin.client import Address
from respkv.admin.transfer import scanning
from respkv.admin.transfer.pipeline import Pipeline
from respkv.cli.transfer import run_import
from respkv.resp.encoder import encode_commands
from tests.support.cluster import wait_until
from tests.support.running import respkv
from tests.support.wire import HOST, Wire

pytestmark = pytest.mark.slow

Run = Callable[..., str]
LIBRARY = b"#!lua name=lib\nredis.register_function('one', function() return 1 end)"


@pytest.fixture(scope="module")
def ports(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[int, int]]:
    """A source, which has no PSYNC like any respkv, and a target."""
    with respkv(tmp_path_factory.mktemp("source")) as source, respkv(tmp_path_factory.mktemp("target")) as target:
        yield source, target


@pytest.fixture
def source(ports: tuple[int, int]) -> Iterator[Wire]:
    with Wire(ports[0]) as wire:
        for command in ("FLUSHALL", "SET a 1", "SET b 1 EX 9999"):
            wire(command)
        yield wire


@pytest.fixture
def target(ports: tuple[int, int]) -> Iterator[Wire]:
    with Wire(ports[1]) as wire:
        wire("FLUSHALL")
        wire("FUNCTION FLUSH")
        yield wire


@pytest.fixture
def run(ports: tuple[int, int], target: Wire, capsys: pytest.CaptureFixture[str]) -> Run:
    def run(source: object = f"{HOST}:{ports[0]}", *, status: int = 0, once: bool = True, **options: Any) -> str:
        assert run_import(str(source), f"{HOST}:{ports[1]}", replaces=False, once=once, **options) == status
        assert not status or target("DBSIZE") == 0
        return "".join(capsys.readouterr())

    return run


def after_the_first_scan(monkeypatch: pytest.MonkeyPatch, action: Callable[[], object]) -> None:
    scan, actions = scanning._scan, [action]

    def scan_and_act(*args: Any) -> Iterator[Any]:
        yield from scan(*args)
        while actions:
            actions.pop()()

    monkeypatch.setattr(scanning, "_scan", scan_and_act)


def test_a_source_that_cannot_be_followed_needs_once(source: Wire, run: Run) -> None:
    assert "add --once" in run(once=False, allows_incomplete=True, status=1)
    assert run() == "2 keys copied\n"


@pytest.mark.parametrize("write", ["INCR a", "SET new 1", "DEL a", "DEL b", "PERSIST b"])
def test_a_scan_fails_if_its_source_changes(
    source: Wire, run: Run, monkeypatch: pytest.MonkeyPatch, write: str
) -> None:
    after_the_first_scan(monkeypatch, lambda: source(write))
    assert f"key '{write.split()[1]}' changed during the scan" in run(status=1)
    after_the_first_scan(monkeypatch, lambda: source("SET other 1"))
    assert "changed during the scan" in run(allows_incomplete=True)


def test_a_key_may_expire_during_a_scan(source: Wire, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    after_the_first_scan(monkeypatch, lambda: wait_until(lambda: source("EXISTS b") == 0))
    source("PEXPIRE b 1000")
    assert "warning" not in run()


def test_a_scan_needs_the_functions(ports: tuple[int, int], source: Wire, target: Wire, run: Run) -> None:
    with Pipeline(Address(HOST, ports[0])) as server:
        server.call("FUNCTION", "LOAD", "REPLACE", LIBRARY)
    source("ACL SETUSER limited reset on >secret ~* +@all -function")
    url = f"redis://limited:secret@{HOST}:{ports[0]}"
    assert "functions cannot be listed: NOPERM" in run(url, status=1)
    source("ACL SETUSER limited +function|list")
    run(url)
    assert target("FCALL one 0") == 1


def test_a_truncated_log_or_one_of_its_parts_is_refused(target: Wire, run: Run, tmp_path: Path) -> None:
    (tmp_path / "log.manifest").write_text("file base.aof seq 1 type b\nfile incr.aof seq 1 type i\n")
    (tmp_path / "base.aof").write_bytes(encode_commands([[b"SET", b"a", b"1"]]))
    (tmp_path / "incr.aof").write_bytes(encode_commands([[b"SET", b"b", b"1"], [b"SET", b"c", b"1"]])[:-3])
    for path, problem, count in ((tmp_path / "base.aof", "only one part", 1), (tmp_path, "incomplete command", 2)):
        output = run(path, status=1)
        assert problem in output
        assert "--allow-incomplete" in output
        assert problem in run(path, allows_incomplete=True)
        assert target("DBSIZE") == count
        target("FLUSHALL")
