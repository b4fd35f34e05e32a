"""After a random workload, an import must have the same data as a real replica of the source.

For a longer run: IMPORT_SEEDS=1-20 IMPORT_GENERATIONS=200 pytest --timeout 0 <this file>
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from typing import Any

import pytest

from respkv.keyspace import hyperloglog
from respkv.keyspace.hash_slot import slot_of
from tests.compat import import_sources
from tests.compat.import_sources import WAIT_S, Connection, Sources, compare, is_error
from tests.compat.import_workload import RARE_TEMPLATES, SHORT_TTL_MS_MAX, TEMPLATES, Workload
from tests.support.cluster import wait_until
from tests.support.running import embedded_server

pytestmark = pytest.mark.campaign

_FIRST, _, _LAST = os.environ.get("IMPORT_SEEDS", "0").partition("-")
SEEDS = range(int(_FIRST), int(_LAST or _FIRST) + 1)
GENERATIONS = int(os.environ.get("IMPORT_GENERATIONS", "24"))
STEPS = 20  # per generation
COMMANDS = 10  # per step
SMALL_NODES = "--stream-node-max-entries", 3  # so that approximate trimming removes something

State = dict[tuple[Any, ...], Any]


@pytest.fixture
def shards() -> int:
    return 1


@pytest.fixture
def target(shards: int) -> Iterator[Connection]:
    with embedded_server(cluster_shards=shards) as server, Connection(server.port) as connection:
        yield connection


# --- reading all data, without the code of `respkv compare` ---


def pairs(words: Sequence[Any]) -> dict[Any, Any]:
    return dict(zip(words[::2], words[1::2], strict=True))


def read_stream(server: Connection, key: bytes) -> State:
    stream = pairs(server("XINFO", "STREAM", key, "FULL", "COUNT", 0))
    state: State = {(name,): stream[name] for name in (b"entries", b"last-generated-id", b"entries-added")}
    for group in map(pairs, stream[b"groups"]):
        state[group[b"name"], "last ID"] = group[b"last-delivered-id"]
        state[group[b"name"], "pending"] = [(entry_id, consumer) for entry_id, consumer, *_ in group[b"pending"]]
    return state


def read_value(server: Connection, key: bytes) -> Any:
    match server("TYPE", key):
        case b"string":
            value = server("GET", key)
            return hyperloglog.registers_of(value) if value and value.startswith(b"HYLL") else value
        case b"list":
            return server("LRANGE", key, 0, -1)
        case b"set":
            return set(server("SMEMBERS", key))
        case b"zset":
            return {member: float(score) for member, score in pairs(server("ZRANGE", key, 0, -1, "WITHSCORES")).items()}
        case b"hash":
            fields = pairs(server("HGETALL", key))
            expiries = server.ask([("HPEXPIRETIME", key, "FIELDS", 1, field) for field in fields])
            return {
                field: (value, -1 if is_error(expiry) else expiry[0])
                for (field, value), expiry in zip(fields.items(), expiries, strict=True)
            }
        case b"stream":
            return read_stream(server, key)
    return None


def read_all(servers: Sequence[Connection]) -> State:
    state: State = {}
    for server in servers:
        for database in (int(name[2:]) for name in server.info("keyspace")):
            server("SELECT", database)
            for key in server("KEYS", "*"):
                if (value := read_value(server, key)) not in (None, {}):  # a hash may have only expired fields
                    state[database, key] = value, server("PEXPIRETIME", key)
        for library in map(pairs, server("FUNCTION", "LIST", "WITHCODE")):
            state["library", library[b"library_name"]] = library[b"library_code"]
    return state


def wait_for_replica(master: Connection, replica: Connection) -> None:
    end = int(master.info("replication")["master_repl_offset"])
    wait_until(lambda: int(replica.info("replication")["master_repl_offset"]) >= end, "the replica's offset", WAIT_S)


def assert_same_data(masters: Sequence[Connection], replicas: Sequence[Connection], target: Connection) -> None:
    time.sleep(SHORT_TTL_MS_MAX / 1000)  # afterwards nothing expires while the data is read
    for master, replica in zip(masters, replicas, strict=True):
        wait_for_replica(master, replica)
    expected, found = read_all(replicas), read_all([target])
    original = read_all(masters)
    assert len(expected) > GENERATIONS
    # Where Redis itself replicates inexactly, a key that was copied again has the master's value.
    wrong = [key for key in expected | found if found.get(key) not in (expected.get(key), original.get(key))]
    assert not wrong, "\n".join(
        f"{key}\n  replica {expected.get(key)}\n  target  {found.get(key)}" for key in wrong[:5]
    )
    *reported, summary = compare(masters[0].url, target.url).splitlines()
    assert "differ" in summary
    differing = [key for key in original | found if found.get(key) != original.get(key)]
    assert {line.partition(":")[0] for line in reported} == {f"{key.decode()} (database {db})" for db, key in differing}


# --- one master ---


def write_generation(workload: Workload, master: Connection) -> None:
    workload.next_generation()
    random = workload.random
    for _ in range(STEPS):
        commands = [workload.command() for _ in range(COMMANDS)]
        if random.random() < 0.2:
            commands = [["MULTI"], *commands[:3], ["EXEC"], *commands[3:]]
        if random.random() < 0.1:
            commands.append(workload.command("SELECT <database>"))
        if random.random() < 0.02:
            commands.append(workload.command(random.choice(RARE_TEMPLATES)))
        master.ask(commands)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(("program", "shards"), [("redis", 3), ("redis-8", 1), ("redis-8", 3), ("valkey", 1)])
def test_an_import_equals_a_replica(sources: Sources, target: Connection, program: str, seed: int) -> None:
    """The keys have no hash tags. With an odd seed, the import reads from the replica."""
    master = sources.server(*SMALL_NODES, program=program)
    replica = sources.replica(master, program)
    workload = Workload(seed, has_tags=False)
    for _ in range(GENERATIONS // 6):
        write_generation(workload, master)
    importer = sources.importer((replica if seed % 2 else master).url, target.url)
    for number in range(GENERATIONS):
        if number == GENERATIONS // 6:
            importer.following()
        with importer.paused() if workload.random.random() < 0.3 else nullcontext():
            write_generation(workload, master)
            time.sleep(workload.random.choice((0, 0, 0.03, 0.1)))
    wait_for_replica(master, replica)
    print(importer.finish())
    assert_same_data([master], [replica], target)


# --- a cluster ---


def write_generation_with_migrations(workload: Workload, masters: Sequence[Connection]) -> None:
    """Moves the generation's slot between masters, a few keys at a time, while it is being written."""
    workload.next_generation()
    random, slot = workload.random, slot_of(workload.tag.encode())
    owner = next(master for master in masters if not is_error(master.ask([("EXISTS", workload.tag)])[0]))
    receiver = None
    for _ in range(STEPS):
        commands = [workload.command() for _ in range(COMMANDS)]
        for command, reply in zip(commands, owner.ask(commands), strict=True):
            if receiver and is_error(reply) and str(reply).startswith("ASK "):
                receiver.ask([("ASKING",), command])
        if not receiver and random.random() < 0.1:
            receiver = random.choice([master for master in masters if master is not owner])
            import_sources.begin_migration(slot, owner, receiver)
        elif receiver and not import_sources.migrate_keys(slot, owner, receiver, 5):
            import_sources.end_migration(slot, owner, receiver, masters)
            owner, receiver = receiver, None
    if receiver:
        import_sources.end_migration(slot, owner, receiver, masters)
    if random.random() < 0.2:
        command = workload.command(RARE_TEMPLATES[-1])
        for master in masters:
            master.ask([command])


@pytest.mark.parametrize("seed", SEEDS)
def test_an_import_of_a_resharding_cluster_equals_its_replicas(sources: Sources, target: Connection, seed: int) -> None:
    """The seed also chooses the server program."""
    program = list(import_sources.PROGRAMS)[seed % 3]
    masters = sources.cluster(3, program)
    replicas = [sources.replica(master, program) for master in masters]
    workload = Workload(seed)
    for _ in range(GENERATIONS // 6):
        write_generation_with_migrations(workload, masters)
    importer = sources.importer(masters[0].url, target.url)
    for number in range(GENERATIONS):
        if number == GENERATIONS // 2:
            importer.following()
        with importer.paused() if workload.random.random() < 0.3 else nullcontext():
            write_generation_with_migrations(workload, masters)
    print(importer.finish())
    assert_same_data(masters, replicas, target)


@pytest.mark.parametrize("program", import_sources.PROGRAMS)
def test_the_workload_has_all_write_commands(sources: Sources, program: str) -> None:
    words = set(" ".join((*TEMPLATES, *RARE_TEMPLATES)).translate(str.maketrans("()[]|", "     ")).split())
    names = {name.decode().upper().partition("|")[0] for name in sources.server(program=program)("ACL", "CAT", "write")}
    tested_elsewhere = {"FLUSHALL", "FLUSHDB", "MIGRATE", "RESTORE-ASKING"}
    internal = {"CLUSTER", "TRIMSLOTS", "XIDMPRECORD"}
    arrays = {name for name in names if name.startswith("AR")}  # respkv lacks this type, so the import fails
    assert names - words - tested_elsewhere - internal - arrays == set()
