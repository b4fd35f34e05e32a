"""`respkv import` from a running server is exact, or it fails with a clear error."""

from __future__ import annotations

import os
import re
import signal
import time
from collections.abc import Iterator

import pytest

import respkv
from respkv.admin.transfer.source import RIGHTS
from respkv.keyspace.hash_slot import slot_of
from tests.compat.import_sources import WAIT_S, Connection, Sources, begin_migration, compare, end_migration
from tests.support.cluster import ROOT, wait_until
from tests.support.running import embedded_server

pytestmark = pytest.mark.campaign

HOUR_MS = 3_600_000
SLOT = slot_of(b"{a}")  # the second of two masters owns it


@pytest.fixture(scope="module")
def server() -> Iterator[respkv.Server]:
    with embedded_server() as server:
        yield server


@pytest.fixture
def target(server: respkv.Server) -> Iterator[Connection]:
    with Connection(server.port) as connection:
        connection.checked([("FLUSHALL",), ("FUNCTION", "FLUSH")])
        yield connection


def atomically(server: Connection, *commands: str) -> None:
    server.checked([("MULTI",), *(command.split() for command in commands), ("EXEC",)])


def renew_while_paused(source: Connection, *, key: str = "session") -> None:
    """Gives the key a deadline, renews it in time, and returns when the first deadline has passed."""
    atomically(source, f"SET {key} alice PX 200", f"PEXPIRE {key} {HOUR_MS}")
    time.sleep(0.3)


def documented_user(server: Connection) -> str:
    """Creates the user that the manual describes and returns its URL."""
    found = re.search(
        r"^ACL SETUSER importer on >secret (.*)$", (ROOT / "docs/reference/transfer.md").read_text(), re.MULTILINE
    )
    assert found is not None
    assert found[1] == RIGHTS
    server("ACL", "SETUSER", "importer", "on", ">secret", *found[1].split())
    return f"redis://importer:secret@{server.url}"


# --- expiry ---


def test_keys_and_fields_whose_ttl_is_extended_while_the_import_lags_are_imported(
    sources: Sources, target: Connection
) -> None:
    source = sources.server(program="redis-8")
    importer = sources.importer(documented_user(source), target.url).following()
    with importer.paused():
        atomically(
            source,
            *("HSET cart owner alice", "PEXPIRE cart 200", "HSET cart items 1", "RENAME cart order", "PERSIST order"),
            *("HSETEX hash PX 200 FIELDS 1 count 1", "HINCRBY hash count 1", f"HPEXPIRE hash {HOUR_MS} FIELDS 1 count"),
            *("SADD brief a", "PEXPIRE brief 200", "SUNIONSTORE union brief"),
        )
        renew_while_paused(source)
    importer.finish()
    assert sorted(target("KEYS", "*")) == [b"hash", b"order", b"session", b"union"]
    assert target("HMGET", "order", "owner", "items") == [b"alice", b"1"]
    assert target("HGET", "hash", "count") == b"2"
    for command in ("PEXPIRETIME session", "PEXPIRETIME order", "HPEXPIRETIME hash FIELDS 1 count"):
        assert target(*command.split()) == source(*command.split())


def test_keys_whose_ttl_is_extended_during_the_copy_are_imported(sources: Sources, target: Connection) -> None:
    source = sources.server("--rdb-key-save-delay", 30_000)
    keys = [f"session {number}" for number in range(50)]
    source.checked([("SET", key, "alice") for key in keys])
    importer = sources.importer(source.url, target.url)

    def renew(ttl_ms: int) -> None:
        source.checked([("PEXPIRE", key, ttl_ms) for key in keys])

    while "following" not in importer.output and importer.process.poll() is None:
        source.checked([("SET", key, "alice", "NX") for key in keys])  # in case this process was stalled
        renew(1000)
        time.sleep(0.1)
    source.checked([("SET", key, "alice", "NX") for key in keys])
    renew(HOUR_MS)
    importer.finish()
    assert target("EXISTS", *keys) == source("EXISTS", *keys) == 50


def test_a_write_that_is_delayed_at_the_target_is_repaired(sources: Sources, target: Connection) -> None:
    source = sources.server()
    importer = sources.importer(source.url, target.url).following()
    source("SET", "first", 1)
    wait_until(lambda: target("EXISTS", "first"), "the first write", WAIT_S)
    target("CLIENT", "PAUSE", 2000, "WRITE")
    atomically(
        source, "RPUSH list a", "PEXPIRE list 1500", "RPUSH list b", "LMOVE list other LEFT LEFT", "PERSIST list"
    )
    importer.finish()
    assert [target("LRANGE", key, 0, -1) for key in ("list", "other")] == [[b"b"], [b"a"]]


def test_writes_keep_their_order_while_a_script_makes_the_target_busy(sources: Sources, target: Connection) -> None:
    source = sources.server()
    importer = sources.importer(source.url, target.url).following()
    source("RPUSH", "list", "first")
    wait_until(lambda: target("EXISTS", "list"), "the first write", WAIT_S)
    with Connection(int(target.url.rpartition(":")[2])) as script:
        script.send_all([("EVAL", "while true do end", 0)])
        # A write that is executed together with the script waits for it, and is not refused.
        wait_until(lambda: b"cmd=eval" in target("CLIENT", "LIST"), "the script has arrived", WAIT_S)

        def write_until_refused() -> bool:
            source("RPUSH", "list", source("INCR", "count"))
            return b"errorstat_BUSY:" in target("INFO", "errorstats")

        wait_until(write_until_refused, "a BUSY reply", WAIT_S)
        target("CONFIG", "RESETSTAT")  # the import sends DBSIZE whenever it connects
        wait_until(lambda: write_until_refused() and b"dbsize" in target("INFO", "commandstats"), "a retry", WAIT_S)
        target("SCRIPT", "KILL")
    source("RPUSH", "list", "last")
    importer.finish()
    assert target("LRANGE", "list", 0, -1) == source("LRANGE", "list", 0, -1)


@pytest.mark.parametrize(("number", "status"), [(signal.SIGTERM, 143), (signal.SIGKILL, -9)])
def test_an_interrupted_import_leaves_correct_expiry_times(
    sources: Sources, target: Connection, number: signal.Signals, status: int
) -> None:
    source = sources.server()
    source("SET", "copied", 1, "PX", HOUR_MS)
    importer = sources.importer(source.url, target.url).following()
    source("SET", "followed", 1, "PX", HOUR_MS)
    wait_until(lambda: target("EXISTS", "followed"), "the write", WAIT_S)
    importer.process.send_signal(number)
    assert ("interrupted and is incomplete" in importer.ended(status)) == (number == signal.SIGTERM)
    for key in ("copied", "followed"):
        assert target("PEXPIRETIME", key) == source("PEXPIRETIME", key)


# --- sources and rights ---


def test_a_replica_as_source_keeps_the_selected_database(sources: Sources, target: Connection) -> None:
    master = sources.server()
    replica = sources.replica(master)
    master.checked([("SET", "key", "zero"), ("SELECT", 3), ("SET", "key", "old"), ("WAIT", 1, 0)])
    importer = sources.importer(replica.url, target.url).following()
    master.checked([("SET", "key", "three"), ("WAIT", 1, 0)])
    importer.finish()
    assert target.checked([("GET", "key"), ("SELECT", 3), ("GET", "key")]) == [b"zero", b"OK", b"three"]


def test_a_source_with_a_different_replication_history_is_not_reported_as_complete(
    sources: Sources, target: Connection
) -> None:
    """As after a restart that the replication link has not noticed yet."""
    source = sources.server("--enable-debug-command", "yes")
    importer = sources.importer(source.url, target.url).following()
    source("DEBUG", "CHANGE-REPL-ID")
    assert "the source was restarted" in importer.finish(1)


def test_missing_permissions_are_named_in_the_error(sources: Sources, target: Connection) -> None:
    source = sources.server()
    source("ACL", "SETUSER", "importer", "on", ">secret", "+psync", "+replconf")
    source("SET", "key", 1)
    url = f"redis://importer:secret@{source.url}"
    assert RIGHTS in sources.importer(url, target.url).ended(1)
    assert target("DBSIZE") == 0
    assert "1 key copied" in sources.importer(url, target.url, "--once").ended()

    source("ACL", "SETUSER", "importer", "+info")
    importer = sources.importer(url, target.url, "--replace").following()
    with importer.paused():
        renew_while_paused(source)
    output = importer.ended(1)
    assert "1 key could not be copied again" in output
    assert RIGHTS in output


def test_replication_only_stream_commands_are_replayed(sources: Sources, target: Connection) -> None:
    source = sources.server("--stream-node-max-entries", 2, program="redis-8")
    importer = sources.importer(source.url, target.url).following()
    atomically(
        source,
        *["XADD stream MAXLEN ~ 6 LIMIT 2 * LIMIT 5"] * 12,
        *("XTRIM stream MAXLEN ~ 3 LIMIT 2", "XCFGSET stream IDMP-DURATION 10"),
        *("XADD stream IDMP producer 1 * field 1", "XADD stream IDMPAUTO producer * field 2"),
    )
    assert "copied again" not in importer.finish()
    assert target("XRANGE", "stream", "-", "+") == source("XRANGE", "stream", "-", "+")


def test_a_trim_that_redis_replicates_inexactly_is_repaired(sources: Sources, target: Connection) -> None:
    source = sources.server("--stream-node-max-entries", 3, program="redis-8")
    importer = sources.importer(source.url, target.url).following()
    atomically(source, "XADD stream 1-0 f v", "XADD stream 9-0 f v", "XTRIM stream MINID ~ 5-0 DELREF")
    importer.finish()
    assert target("XRANGE", "stream", "-", "+") == source("XRANGE", "stream", "-", "+")


def test_flushes_are_replayed_and_an_unknown_type_is_an_error(sources: Sources, target: Connection) -> None:
    source = sources.server(program="redis-8")
    importer = sources.importer(source.url, target.url).following()
    atomically(source, "SET a 1", "FLUSHALL", "SET b 1", "SELECT 1", "SET c 1", "FLUSHDB", "ARSET array 0 x")
    assert "ARSET" in importer.ended(1)
    assert target.info("keyspace").keys() == {"db0"}
    assert target("KEYS", "*") == [b"b"]


# --- Redis Cluster ---


def test_keys_that_migrate_between_masters_are_imported(sources: Sources, target: Connection) -> None:
    """Also to a master that had no slots, and back."""
    first, second = masters = sources.cluster(2)
    empty = sources.join(masters)
    library = "#!lua name=lib\nredis.register_function('one', function() return 1 end)"
    for master in masters:
        url = documented_user(master)
        master("FUNCTION", "LOAD", library)
    second("RPUSH", "{a}list", "start")
    importer = sources.importer(url, target.url).following()
    with importer.paused():
        for old, new in ((second, first), (first, empty), (empty, second), (second, first)):
            begin_migration(SLOT, old, new)
            end_migration(SLOT, old, new, masters)
            wait_until(lambda new=new: new("RPUSH", "{a}list", new.port), "the new owner", WAIT_S)
    importer.finish()
    assert target("LRANGE", "{a}list", 0, -1) == first("LRANGE", "{a}list", 0, -1)
    assert target("FCALL", "one", 0) == 1


@pytest.mark.parametrize("program", ["redis-8", "valkey"])
def test_keys_that_move_by_atomic_slot_migration_are_imported(
    sources: Sources, target: Connection, program: str
) -> None:
    new, old = sources.cluster(2, program)
    old.checked([("RPUSH", "{a}list", 1), ("SET", "{a}unchanged", 1)])
    importer = sources.importer(old.url, target.url).following()
    if program == "valkey":
        old("CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", SLOT, SLOT, "NODE", new("CLUSTER", "MYID"))
    else:
        new("CLUSTER", "MIGRATION", "IMPORT", SLOT, SLOT)
    wait_until(lambda: new("RPUSH", "{a}list", 2), "the new owner", WAIT_S)
    wait_until(lambda: old("DBSIZE") == 0, "the removal of the keys at the old owner", WAIT_S)
    importer.finish()
    assert target.checked([("LRANGE", "{a}list", 0, -1), ("GET", "{a}unchanged")]) == [[b"1", b"2"], b"1"]


def test_a_master_that_joins_later_ends_the_import(sources: Sources, target: Connection) -> None:
    (old,) = masters = sources.cluster(1)
    old("SET", "{a}key", 1)
    importer = sources.importer(old.url, target.url).following()
    with importer.paused():
        new = sources.join(masters)
        begin_migration(SLOT, old, new)
        end_migration(SLOT, old, new, masters)
        importer.process.send_signal(signal.SIGINT)
    assert f"{new.url} became a master" in importer.ended(1)


# --- compare ---


def test_compare_ignores_what_a_master_does_not_replicate(sources: Sources, target: Connection) -> None:
    source = sources.server()
    for each in (source, target):
        atomically(each, "XADD s 1-0 f v", "XADD s 2-0 f v", "PFADD hll a b")
    atomically(source, "XGROUP CREATE s a 0", "XGROUP CREATE s z 0", "XREADGROUP GROUP z alice STREAMS s >")
    atomically(source, "XREADGROUP GROUP z alice STREAMS s 0", "XGROUP CREATECONSUMER s z idle", "PFCOUNT hll")
    atomically(target, "XGROUP CREATE s z 0", "XGROUP CREATE s a 0", "XCLAIM s z alice 0 1-0 2-0 FORCE LASTID 2-0")
    source("ACL", "SETUSER", "reader", "on", ">secret", "+@read", "+info", "+select", "+cluster|slots", "%R~*")
    output = compare(f"redis://reader:secret@{source.url}", target.url)
    assert output.startswith("no difference in what could be compared\n")
    assert "function libraries were not compared: NOPERM" in output

    atomically(target, "XCLAIM s z bob 0 2-0", "PFADD hll c")
    assert "2 keys differ" in compare(source.url, target.url)


# --- a failover of the source ---


def wait_for_replica(master: Connection, replica: Connection) -> None:
    def has_caught_up() -> bool:
        own, other = replica.info("replication"), master.info("replication")
        return all(own[field] == other[field] for field in ("master_replid", "master_repl_offset"))

    wait_until(has_caught_up, "the replica", WAIT_S)


@pytest.mark.parametrize("follows_replica", [False, True], ids=["the old master", "the promoted replica"])
def test_an_import_stays_exact_across_a_planned_failover(
    sources: Sources, target: Connection, follows_replica: bool
) -> None:
    old = sources.server()
    new = sources.replica(old)
    importer = sources.importer((new if follows_replica else old).url, target.url).following()
    old.checked([("INCR", "count")] * 100)
    old("FAILOVER", "TO", "127.0.0.1", new.port)
    wait_until(lambda: new.info("replication")["role"] == "master", "the failover", WAIT_S)
    new.checked([("INCR", "count")] * 100)
    wait_for_replica(new, old)
    importer.finish()
    assert target("GET", "count") == b"200"


def test_an_import_fails_if_a_failover_discards_writes_that_it_has_applied(
    sources: Sources, target: Connection
) -> None:
    old = sources.server()
    new = sources.replica(old)
    importer = sources.importer(old.url, target.url).following()
    new("REPLICAOF", "NO", "ONE")
    old("SET", "discarded", 1)
    wait_until(lambda: target("EXISTS", "discarded"), "the write", WAIT_S)
    old("REPLICAOF", "127.0.0.1", new.port)
    assert "has failed over" in importer.ended(1)


def test_an_import_fails_if_its_source_is_replaced_by_a_replica(sources: Sources, target: Connection) -> None:
    old = sources.server()
    new = sources.replica(old)
    importer = sources.importer(old.url, target.url).following()
    os.kill(int(old.info("server")["process_id"]), signal.SIGKILL)
    new.checked([("REPLICAOF", "NO", "ONE"), ("SET", "missed", 1)])
    assert old.url in importer.finish(1)


def test_an_import_fails_after_a_failover_in_a_source_cluster(sources: Sources, target: Connection) -> None:
    masters = sources.cluster(2)
    old, new = masters[1], sources.join(masters)
    new("CLUSTER", "REPLICATE", old("CLUSTER", "MYID"))
    wait_for_replica(old, new)
    for master in masters:
        wait_until(lambda each=master: "slave" in each.text("CLUSTER", "NODES"), "the gossip", WAIT_S)
    importer = sources.importer(masters[0].url, target.url).following()
    new("CLUSTER", "FAILOVER", "TAKEOVER")
    for master in masters:
        wait_until(lambda each=master: max(each("CLUSTER", "SLOTS"))[2][1] == new.port, "the failover", WAIT_S)
    assert f"{new.url} became a master" in importer.finish(1)
