"""`respkv import --skip-unsupported` from a Redis 8 that keeps writing vector sets and arrays."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from random import Random
from typing import Any
from unittest.mock import Mock

import pytest

import respkv
from respkv.admin.client import Address
from respkv.admin.master import Master
from respkv.admin.transfer.live import skipping
from respkv.admin.transfer.live.following import Following
from respkv.admin.transfer.live.replication import Replication
from respkv.admin.transfer.source import RIGHTS, CannotContinue
from respkv.admin.transfer.target.tally import Tally
from respkv.admin.transfer.target.unsupported import Unsupported
from respkv.cli.live_import import _catch_up
from respkv.cli.transfer import Import
from respkv.constants.tunables import DEFAULT_TUNABLES
from respkv.keyspace.hash_slot import slot_of
from tests.compat.import_sources import Connection, Sources, begin_migration, end_migration
from tests.support.running import embedded_server

pytestmark = pytest.mark.slow

WRITES = (
    *("VADD {} VALUES 2 1 2 e", "VREM {} e", "ARSET {} 0 x", "ARDEL {} 0") * 3,
    *("SET {} 1", "SET {} 2 XX KEEPTTL", "SETNX {} 3", "INCR {}", "MSET {} 4 {} 5", "SADD {} m", "SUNIONSTORE {} {}"),
    *("DEL {} {}", "EXPIRE {} 9999", "PERSIST {}", "RENAME {} {}", "RENAMENX {} {}", "COPY {} {} DB 1 REPLACE"),
    *("MOVE {} 0", "MOVE {} 1", "MOVE {} 20", "SELECT 0", "SELECT 1", "SWAPDB 0 1", "MULTI", "EXEC"),
)


@pytest.fixture(scope="module")
def server() -> Iterator[respkv.Server]:
    with embedded_server(appendfsync="no") as server:
        yield server


@pytest.fixture
def new(server: respkv.Server) -> Iterator[Connection]:
    with Connection(server.port) as connection:
        connection("FLUSHALL")
        yield connection


@pytest.fixture
def old(sources: Sources) -> Connection:
    return sources.server("--databases", 32, "--repl-diskless-sync", "no", program="redis-8")


def run(server: Connection, text: str) -> None:
    server.checked([line.split() for line in text.split(";")])


@contextmanager
def importing(old: Connection, new: Connection) -> Iterator[Callable[[], None]]:
    """Copies the snapshot, and yields a function that replays the writes so far."""
    nodes = [Address("127.0.0.1", new.port)]
    job = Import(nodes, Unsupported(Mock(), skips=True), False, False, None, Tally(), DEFAULT_TUNABLES)
    with (
        closing(Replication(Master([Address("127.0.0.1", old.port)]))) as replication,
        replication.snapshot,
        closing(replication._stream),
        Following(nodes, master_count=1, skips_unsupported=True) as following,
    ):
        following.add_master(replication)
        job.copy(replication.snapshot, "snapshot", following)
        yield lambda: _catch_up(following, [replication])


def supported_keys(server: Connection) -> dict[tuple[int, bytes], Any]:
    found = {}
    for database in (1, 0):
        server("SELECT", database)
        for key in server("KEYS", "*"):
            if read := {b"string": "GET", b"set": "SMEMBERS"}.get(server("TYPE", key)):
                found[database, key] = server(read, key), server("PEXPIRETIME", key)
    return found


def test_skipped_writes_are_counted_across_a_broken_link(sources: Sources, old: Connection, new: Connection) -> None:
    run(old, f"ACL SETUSER importer on >secret {RIGHTS}; VADD v VALUES 2 1 2 e; ARSET r 0 x; SET a 1")
    importer = sources.importer(f"redis://importer:secret@{old.url}", new.url, "--skip-unsupported").following()
    run(old, "MULTI; INCR n; VADD v VALUES 2 3 4 f; ARSET later 0 x; INCR n; EXEC; CLIENT KILL TYPE replica")
    run(old, "COPY r a REPLACE; SELECT 20; SET far 1; FLUSHDB")
    output = importer.finish()
    for expected in ("7 writes followed, of which 5 skipped;", "ARSET (for example 'later')", "`redis-version 8."):
        assert expected in output
    assert supported_keys(new) == {(0, b"n"): (b"2", -1)}


@pytest.mark.parametrize("rounds", [60, pytest.param(2000, marks=pytest.mark.campaign)])
def test_the_supported_keys_stay_equal_under_random_writes(old: Connection, new: Connection, rounds: int) -> None:
    rng = Random(rounds)

    def write(count: int) -> None:
        old.ask([*(rng.choice(WRITES).format(*rng.sample("abcd", 2)).split() for _ in range(count)), ["EXEC"]])

    write(30)
    with importing(old, new) as catch_up:
        for _ in range(rounds):
            write(rng.choice((2, 5, 20)))
            catch_up()
            assert supported_keys(new) == supported_keys(old)


def test_the_source_tells_the_keys_of_an_unknown_module(
    old: Connection, new: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(skipping, "writes_unsupported_type", lambda _command: False)
    monkeypatch.setattr(skipping, "COMMANDS", {b"SET"})
    with importing(old, new) as catch_up:
        for element in "ef":
            run(old, f"VADD v VALUES 2 1 2 {element}; SET a {element}")
            catch_up()
        assert supported_keys(new) == {(0, b"a"): (b"f", -1)}
        run(old, "MSET v 1 a 2")
        with pytest.raises(CannotContinue, match="MSET, which respkv does not have, on the copied key 'a'"):
            catch_up()
        run(old, "ACL SETUSER default -command; ARSET r 0 x")
        with pytest.raises(CannotContinue, match="COMMAND INFO"):
            catch_up()


@pytest.mark.campaign
def test_a_skipped_key_can_migrate_between_masters(sources: Sources, new: Connection) -> None:
    first, second = masters = sources.cluster(2, "redis-8")
    run(second, "VADD {a}v VALUES 2 1 2 e; ARSET {a}r 0 x; SET {a}s 1")
    importer = sources.importer(first.url, new.url, "--skip-unsupported").following()
    begin_migration(slot_of(b"a"), second, first)
    end_migration(slot_of(b"a"), second, first, masters)
    run(first, "VADD {a}v VALUES 2 3 4 f; RENAME {a}v {a}s; ARDEL {a}r 0; INCR {a}r")
    importer.finish()
    assert supported_keys(new) == {(0, b"{a}r"): (b"1", -1)}
