"""A live import replays transactions and multi-key commands on a target with three shards."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

import respkv
from respkv.cli.compare import run_compare
from tests.compat.import_sources import Connection, Sources
from tests.support.running import embedded_server


@pytest.fixture(scope="module")
def server() -> Iterator[respkv.Server]:
    with embedded_server(cluster_shards=3) as server:
        yield server


@pytest.fixture
def target(server: respkv.Server) -> Iterator[Connection]:
    with Connection(server.port) as connection:
        connection.checked([("FLUSHALL",), ("CONFIG", "RESETSTAT")])
        yield connection


def run(server: Connection, text: str) -> None:
    server.checked([command.split() for command in text.split(";")])


def restricted(target: Connection, rule: str) -> str:
    """Returns the URL of a user of the target who may do everything, except as `rule` says."""
    target("ACL", "SETUSER", "importer", "reset", "on", ">secret", "~*", "+@all", rule)
    return f"redis://importer:secret@{target.url}"


def exec_calls(target: Connection) -> int:
    return int(target.info("commandstats").get("cmdstat_exec", "calls=0").split(",")[0].removeprefix("calls="))


def test_commands_across_shards_are_replayed_in_a_few_transactions(sources: Sources, target: Connection) -> None:
    source = sources.server()
    importer = sources.importer(source.url, target.url).following()
    with importer.paused():
        for i in range(100):
            run(source, f"SADD a{i} 1 2; RENAME a{i} b{i}; SMOVE b{i} c{i} 1; SUNIONSTORE d{i} b{i} c{i}")
    assert "400 writes followed;" in importer.finish()  # so no key was copied again
    assert 0 < exec_calls(target) < 30
    assert run_compare(source.url, target.url) == 0


def test_a_transaction_and_a_script_are_each_replayed_atomically(sources: Sources, target: Connection) -> None:
    source = sources.server()
    importer = sources.importer(source.url, target.url).following()
    with Connection(target.port) as monitor:
        monitor("MONITOR")
        run(source, "MULTI; INCR a; SELECT 1; INCR b; EXEC")
        seen = names_until_exec(monitor)
        source("EVAL", "redis.call('INCR', 'a') redis.call('INCR', 'b')", 0)
        seen += names_until_exec(monitor)
    assert seen == ["multi", "incr", "incr", "exec"] * 2
    importer.finish()
    assert run_compare(source.url, target.url) == 0


def names_until_exec(monitor: Connection) -> list[str]:
    """Returns the names of the commands that MONITOR reports, from the MULTI to the EXEC of the next INCR."""
    names: list[str] = []
    while names[-1:] != ["exec"] or "incr" not in names:
        name = monitor.replies(1)[0].decode().split('"')[1].lower()
        names = [name] if name == "multi" else [*names, name]
    return [name for name in names if name != "select"]


@pytest.mark.sample(2)
@pytest.mark.parametrize("rule", ["+@all", "-rename", "-multi", "-swapdb"])
def test_writes_that_the_target_rejects_are_repaired(sources: Sources, target: Connection, rule: str) -> None:
    """One command fails inside EXEC. The rules also abort the transaction, forbid transactions, and fail SWAPDB."""
    source = sources.server()
    run(source, "MSET a 1 b 2 c 3; SELECT 2; MSET c 4 d 5; SELECT 0")
    importer = sources.importer(source.url, restricted(target, rule)).following()
    target("SET", "b", "not a number")
    with importer.paused():
        run(source, "MULTI; RENAME a e; INCR b; SELECT 1; SET f 1; EXEC; FUNCTION FLUSH; SET g 1; SWAPDB 0 2")
        run(source, "SELECT 0; INCR c; SELECT 2; INCR c")
    assert "copied again" in importer.finish()
    assert run_compare(source.url, target.url) == 0
