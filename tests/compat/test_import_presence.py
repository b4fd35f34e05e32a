"""A live import neither misleads nor delays its source, which takes it for a replica."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from respkv.admin.client import Address, ClientError
from respkv.admin.master import Master
from respkv.admin.transfer.live.replication import Replication
from respkv.constants.tunables import Tunables
from tests.compat.import_sources import (
    PROGRAMS,
    WAIT_S,
    Connection,
    Sources,
    begin_migration,
    compare,
    end_migration,
    is_error,
)
from tests.support.cluster import free_ports, wait_until
from tests.support.running import respkv

pytestmark = pytest.mark.slow

SLOT = 3300  # of the hash tag {b}; the first of two masters has it


@pytest.fixture
def sources(tmp_path: Path) -> Iterator[Sources]:
    with Sources(tmp_path) as sources:
        yield sources


@pytest.fixture
def target(tmp_path: Path) -> Iterator[Connection]:
    with respkv(tmp_path) as port, Connection(port) as connection:
        yield connection


def replicate(sources: Sources, master: Connection) -> Replication:
    replication = Replication(Master([Address("127.0.0.1", master.port)]), Tunables(import_retry_s=0.05))
    sources.enter_context(closing(replication))
    wait_until(lambda: re.search("port=0,state=online,offset=[1-9]", master.text("INFO")), "an ACK", WAIT_S)
    return replication


def wait_for_write(replication: Replication, key: bytes) -> None:
    def has_arrived() -> bool:
        return any(write.command[1] == key for writes in replication.transactions() for write in writes)

    wait_until(has_arrived, "the write", WAIT_S)


@pytest.mark.parametrize("program", PROGRAMS)
def test_neither_wait_nor_failover_takes_the_import_for_a_replica(sources: Sources, program: str) -> None:
    master = sources.server("--repl-ping-replica-period", 3600, program=program)
    replication = replicate(sources, master)
    master("FAILOVER")  # at offset 0
    assert master.info("replication")["master_failover_state"] == "waiting-for-sync"
    master("FAILOVER", "ABORT")

    assert master.checked([("SET", "a", 1), ("WAIT", 1, 1500)])[1] == 0
    replica = sources.replica(master, program)
    master("FAILOVER")
    wait_until(lambda: replica("ROLE")[0] == b"master", "the failover", WAIT_S)
    replica("SET", "later", 1)
    wait_for_write(replication, b"later")


@pytest.mark.parametrize("program", ["redis", "valkey"])
def test_the_import_does_not_count_towards_min_replicas_to_write(sources: Sources, program: str) -> None:
    master = sources.server("--min-replicas-to-write", 1, program=program)
    replica = sources.replica(master, program)
    replication = replicate(sources, master)
    replica("REPLICAOF", "NO", "ONE")
    wait_until(lambda: is_error(master.ask([("SET", "a", 1)])[0]), "NOREPLICAS", WAIT_S)
    assert "only by counting the import" in replication.objection

    replica("REPLICAOF", "127.0.0.1", master.port)
    wait_until(lambda: master("SET", "later", 1), "the replica", WAIT_S)
    wait_for_write(replication, b"later")


def test_an_import_that_would_count_does_not_begin(sources: Sources, target: Connection) -> None:
    master = sources.server("--min-replicas-to-write", 1)
    assert "only by counting the import" in sources.importer(master.url, target.url).ended(1)
    master("ACL", "SETUSER", "default", "-config")
    assert "grant +config|get" in sources.importer(master.url, target.url).ended(1)
    sources.importer(master.url, target.url, "--once").ended(0)


def test_the_import_does_not_delay_a_shutdown_and_gets_its_last_write(sources: Sources) -> None:
    master = sources.server("--shutdown-timeout", 10 * WAIT_S)
    replication = replicate(sources, master)
    with pytest.raises(ClientError, match="closed"):
        master.ask([("SET", "last", 1), ("SHUTDOWN",)])
    wait_for_write(replication, b"last")


def test_valkey_moves_a_slot_without_waiting_for_the_import(sources: Sources, target: Connection) -> None:
    old, new = masters = sources.cluster(2, "valkey")
    bus = free_ports(1)
    replica = sources.server("--cluster-enabled", "yes", "--cluster-port", bus, program="valkey")
    old("CLUSTER", "MEET", "127.0.0.1", replica.port, bus)
    wait_until(lambda: replica("CLUSTER", "REPLICATE", old("CLUSTER", "MYID")), "the handshake", WAIT_S)
    wait_until(lambda: old("CLUSTER", "REPLICAS", old("CLUSTER", "MYID")), "the replica", WAIT_S)
    wait_until(lambda: "state=online" in old.text("INFO", "replication"), "a full sync", WAIT_S)
    wait_until(lambda: old("SET", "{b}0", 0) and old("WAIT", 1, 100), "the replica's stream", WAIT_S)
    old("HSETEX", "{b}hash", "EX", 3600, "FIELDS", 1, "f", "v")  # which needs the RDB format of Valkey 9
    importer = sources.importer(old.url, target.url).following()
    begin_migration(SLOT, old, new)  # fails with NOREPLICAS if it waits for the import
    assert "is being migrated" in compare(old.url, target.url)
    end_migration(SLOT, old, new, masters)
    new("SET", "{b}0", "later")
    importer.finish()
    assert (target("GET", "{b}0"), compare(old.url, target.url)) == (b"later", "no difference\n")


@pytest.mark.parametrize("program", ["valkey", "redis-8"])
def test_a_snapshot_taken_while_a_slot_arrives(sources: Sources, target: Connection, program: str) -> None:
    old, new = sources.cluster(2, program)
    new("SET", "a", 1)
    old.checked([("SET", f"{{b}}{number}", os.urandom(100_000)) for number in range(20)])
    old("CONFIG", "SET", "rdb-key-save-delay", 200_000)
    if program == "valkey":
        old("CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", SLOT, SLOT, "NODE", new("CLUSTER", "MYID"))
    else:
        new("CLUSTER", "MIGRATION", "IMPORT", SLOT, SLOT)
    file = Path(new("CONFIG", "GET", "dir")[1].decode(), "dump.rdb")
    wait_until(lambda: new("SAVE") and b"{b}" in file.read_bytes(), "the first key of the slot", WAIT_S)
    old("CONFIG", "SET", "rdb-key-save-delay", 0)
    live = sources.importer(old.url, target.url).following()
    wait_until(lambda: new("EXISTS", "{b}0"), "the end of the migration", WAIT_S)
    live.finish()
    assert compare(old.url, target.url) == "no difference\n"

    target("FLUSHALL")
    assert "of another master's slots left out" in sources.importer(str(file), target.url).ended()
    assert target("KEYS", "*") == [b"a"]


def test_an_import_ends_by_itself_once_a_slot_has_gone_to_a_new_master(sources: Sources, target: Connection) -> None:
    (old,) = masters = sources.cluster(1)
    importer = sources.importer(old.url, target.url).following()
    with importer.paused():
        new = sources.join(masters)
        begin_migration(SLOT, old, new)
        end_migration(SLOT, old, new, masters)
    assert f"{new.url} became a master" in importer.ended(1)
