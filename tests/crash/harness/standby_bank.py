"""An archived bank with a standby and a consumer of its change feed. The invariants are:

- Every read of the standby adds up, has no fewer transfers than the previous one, and matches the standby's position.
- At the end, the standby differs from the source only in that position.
- The consumer has the lines of an uninterrupted feed. They name every changed key, and none that was only migrated.
"""

from __future__ import annotations

import json
import subprocess
import sys
import time
from base64 import b64decode
from collections import defaultdict
from collections.abc import Sequence
from typing import Any

from respkv.acl.standby import POSITION_KEY
from respkv.admin.backup.times import format_time, parse_time_us
from respkv.admin.client import Address
from respkv.admin.standby.position import StandbyPosition
from tests.compat.import_sources import Connection
from tests.crash.harness.archived_bank import MARGIN_US, ArchivedBank
from tests.crash.harness.bank import ACCOUNTS, Actor
from tests.support.archiving import now_us, wait_restorable
from tests.support.cluster import ROOT, STOP_S, TestCluster, environment, wait_until

ITEMS = 1500  # enough for a collection to have several pages
LIBRARY = "#!lua name=bank\nredis.register_function('version', function() return %d end)"
COUNTERS = (
    ("GET", "count"),
    ("HGET", "hash", "count"),
    ("ZSCORE", "zset", "count"),
    ("BITFIELD_RO", "text", "GET", "u32", 0),
)


def fill(source: Connection, *, has_documents: bool) -> None:
    """Writes the values that `Mixer` changes, and keys that never change."""
    items = [f"item-{number}" for number in range(ITEMS)]
    pairs = [word for pair in enumerate(items) for word in pair]
    source("MSET", "count", 0, "text", bytes(50_000), *(word for item in items[:200] for word in (f"idle:{item}", 1)))
    source("HSET", "hash", "count", 0, *pairs)
    source("ZADD", "zset", 0, "count", *pairs)
    source("SADD", "set", *items)
    source("RPUSH", "list", *items)
    source.checked([("XADD", "stream", number + 1, "field", item) for number, item in enumerate(items)])
    source.checked([("XGROUP", "CREATE", "stream", group, 0) for group in ("group0", "group1")])
    source("FUNCTION", "LOAD", LIBRARY % 0)
    if has_documents:
        source("JSON.SET", "document", "$", json.dumps({"count": 0, "items": items}))
        source(
            "FT.CREATE", "orders", "ON", "JSON", "PREFIX", 1, "order:", "SCHEMA", "$.total", "AS", "total", "NUMERIC"
        )


class Mixer(Actor):
    """Changes values of every type. Each transaction increments all `COUNTERS`, and writes a key with a new name.

    Attributes:
        written: the database, key, and times of sending and acknowledgement of the writes that the feed must name.
    """

    think_s = 0.1

    def __init__(self, trial: StandbyBank, *args: Any) -> None:
        super().__init__(trial.bank, *args)
        self.has_documents = trial.has_documents
        self.written: list[tuple[int, bytes, int, int]] = []

    def step(self) -> None:
        receipt, database, sent_us = b"\xff" + self.next_id(), self.random.choice((0, 1)), now_us()
        counting = ("INCR", "count"), ("HINCRBY", "hash", "count", 1), ("ZINCRBY", "zset", 1, "count")
        commands = [*counting, ("BITFIELD", "text", "INCRBY", "u32", 0, 1)]
        commands += (words.split() for words in self.random.sample(self._changes(), 6))
        commands += ("SELECT", database), ("SET", receipt, 1), ("SELECT", 2), ("LPUSH", "flushed", 1), ("SELECT", 0)
        self.call(("MULTI",), *commands, ("EXEC",))
        keys = (database, receipt), (0, b"count"), (0, b"hash"), (0, b"zset"), (0, b"text"), (2, b"flushed")
        self.written += ((*key, sent_us, now_us()) for key in keys)
        if self.replies % 20 == 5:
            self.call(("FUNCTION", "LOAD", "REPLACE", LIBRARY % self.replies))
        elif self.replies % 20 == 15:
            self.call(("SELECT", 2), ("FLUSHDB",), ("SELECT", 0))

    def _changes(self) -> list[str]:
        n, few, ttl_ms = self.random.randrange(ITEMS), self.random.randrange(8), self.random.choice((50, 1500, 10**7))
        group, members = f"group{n % 2} consumer{few}", " ".join(f"member-{n}-{each}" for each in range(150))
        changes = f"""
            SET string:{few} {n} PX {ttl_ms}; APPEND string:{few} x; PERSIST string:{few}; DEL string:{few} small:{few}
            SETRANGE text {4 + 40 * n} {n}; APPEND text {n}; SETBIT bitmap {100 * n} 1; PFADD visitors {members}
            HSET hash {n} {few}; HDEL hash {n}; HPEXPIRE hash {ttl_ms} FIELDS 1 {n}; HPERSIST hash FIELDS 1 {n}
            HSET small:{few} {n % 3} {n}; HPEXPIRE small:{few} {ttl_ms} FIELDS 1 {n % 3}; COPY hash copy REPLACE
            SADD set {members}; SPOP set 100; SADD leased {members}; PEXPIRE leased 3000; SMOVE set leased item-{n}
            ZADD zset {n}.5 item-{few}; ZREM zset item-{n}; GEOADD places {few} {n % 80} {n}; ZPOPMIN places
            RPUSH list {n}; LPOP list; LMOVE list list LEFT RIGHT; LINSERT list AFTER item-{n} x; LREM list 1 item-{n}
            XADD stream MAXLEN {ITEMS} * field {n}; XREADGROUP GROUP {group} COUNT 20 STREAMS stream >
            XACK stream group{n % 2} {n % 100}; XDEL stream {n}; XAUTOCLAIM stream {group} 0 0 COUNT 3
        """
        if self.has_documents:
            changes += f"""JSON.SET order:{n % 30} $ {{"total":{n}}}; DEL order:{few}; JSON.NUMINCRBY document $.count 1
                JSON.ARRINSERT document $.items {n // 2} {n}; JSON.DEL document $.items[{n}]"""
        return [command for line in changes.strip().splitlines() for command in line.split(";")]


class StandbyAuditor(Actor):
    """Reads the standby in one transaction. `transfers` has the number of transfers that each read has found."""

    think_s = 0.1

    def __init__(self, trial: StandbyBank, *args: Any) -> None:
        super().__init__(trial.bank, *args)
        self.trial = trial
        self.transfers = [0]

    def step(self) -> None:
        ledgers = [teller.key for teller in self.bank.actors]
        reads = ("GET", POSITION_KEY), ("MGET", *ACCOUNTS), *(("LRANGE", key, 0, -1) for key in ledgers), *COUNTERS
        stored, balances, *lists, count, field, score, (bits,) = self.call(("MULTI",), *reads, ("EXEC",))
        assert int(count) == int(field) == int(score) == bits
        data, position = dict(zip(ACCOUNTS + ledgers, balances + lists, strict=True)), StandbyPosition.decode(stored)
        if position.is_partial:  # an update with a definition stores its time in a second transaction
            self.bank.check(data, {})
        else:
            self.trial.check(data, position.time_us)
        self.transfers.append(sum(map(len, lists)))
        assert self.transfers[-1] >= self.transfers[-2], "the standby has gone back"


class StandbyBank(ArchivedBank):
    """`standby` is a respkv cluster, or a connection to Redis, which lacks documents."""

    def __init__(self, cluster: TestCluster, standby: TestCluster | Connection, *flags: str) -> None:
        super().__init__(cluster, str(cluster.directory / "archive"), *flags)
        self.standby = standby
        self.has_documents = isinstance(standby, TestCluster)
        self.addresses = standby.nodes if isinstance(standby, TestCluster) else [Address("127.0.0.1", standby.port)]
        self.mixers = [Mixer(self, node, f"Mixer{i}") for i, node in enumerate(cluster.nodes[:2])]
        self.auditors = [StandbyAuditor(self, each, f"Auditor{i}") for i, each in enumerate(self.addresses[:2])]
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.feed = cluster.directory / "consumer.out"

    def open(self, tellers: int) -> None:
        with Connection(self.cluster.port) as source:
            fill(source, has_documents=self.has_documents)
        super().open(tellers)
        self._start_follower()
        self._start("consumer", "backup", "changes", self.url, "--follow")
        self._start_actors(self.mixers)
        self.wait_for_standby()
        self._start_actors(self.auditors)

    def _start_actors(self, actors: Sequence[Actor]) -> None:
        for actor in actors:
            actor.start()
            self.callback(actor.join)
            self.callback(actor.stop)

    def _start(self, name: str, *words: str) -> None:
        path = self.cluster.directory / name
        variables = environment({}) | {"TMPDIR": str(path.parent)}  # a killed process leaves its temporary files
        with path.with_suffix(".out").open("ab") as output, path.with_suffix(".log").open("ab") as log:
            command = [sys.executable, "-m", "respkv", *words]
            self.processes[name] = subprocess.Popen(command, stdout=output, stderr=log, cwd=ROOT, env=variables)
        self.callback(self.processes[name].wait)
        self.callback(self.processes[name].kill)

    def _start_follower(self) -> None:
        self._start("follower", "restore", self.url, "--follow", "--url", _url(self.random.choice(self.addresses)))

    def _kill(self, name: str) -> None:
        self.raise_faults()
        self.processes[name].kill()
        self.processes[name].wait(STOP_S)

    def raise_faults(self) -> None:
        self.archiver.check_running()
        for actor in (*self.bank.actors, *self.mixers, *self.auditors):
            assert actor.fault is None, f"{actor.name}: {actor.fault}"
        for name, process in self.processes.items():
            assert process.poll() is None, (self.cluster.directory / f"{name}.log").read_text()[-3000:]

    def wait_for_standby(self) -> None:
        """Waits until the standby has the present moment."""
        time_us = now_us()

        def is_current() -> bool:
            self.raise_faults()
            with Connection(self.addresses[0].port) as standby:
                return bool(stored := standby("GET", POSITION_KEY)) and StandbyPosition.decode(stored).time_us > time_us

        wait_until(is_current, "the standby is current")

    def kill_archiver(self, down_s: float) -> None:
        self.raise_faults()
        self.archiver.kill()
        time.sleep(self.random.uniform(0, down_s))
        self.archiver.start(self.random.choice(self.cluster.running))

    def kill_follower(self) -> None:
        self._kill("follower")
        self._start_follower()

    def kill_consumer(self) -> None:
        """The consumer also loses its last lines, so that it may resume inside a transaction."""
        wait_until(lambda: self.raise_faults() or len(self._lines()) > 20, "the consumer has a cursor")
        self._kill("consumer")
        kept = self._lines()[: -self.random.randint(1, 20)]
        self.feed.write_text("".join(f"{line}\n" for line in kept))
        self._start("consumer", "backup", "changes", self.url, "--follow", "--after", json.loads(kept[-1])["cursor"])

    def _lines(self) -> list[str]:
        return self.feed.read_text().split("\n")[:-1]

    def kill_standby_node(self, down_s: float) -> None:
        if isinstance(self.standby, TestCluster):
            self.wait_for_standby()  # a follower exits if the node of its --url is down while it starts
            victim = self.standby.leader(self.random.choice(self.standby.shard_ids))
            victim.kill()
            time.sleep(self.random.uniform(0, down_s))
            self.standby.start()

    def wait_for_states(self, count: int) -> None:
        """Waits until the standby is current, and each auditor has then read `count` further states of it."""
        self.wait_for_standby()
        goals = {auditor: len(set(auditor.transfers)) + count for auditor in self.auditors}
        wait_until(
            lambda: self.raise_faults() or all(len(set(each.transfers)) >= goal for each, goal in goals.items()),
            "the auditors see the standby advance",
        )

    def verify_standby(self, reads: int) -> None:
        """Stops the clients and the follower, once the auditors have made `reads` reads each."""
        self.wait_for_states(10)
        wait_until(lambda: self.raise_faults() or all(each.replies >= reads for each in self.auditors), "enough reads")
        for actor in self.mixers:
            actor.stop()
            actor.join()
        self.stop_tellers()
        self.bank.verify()
        self.wait_for_standby()
        self._verify_feed()
        self.raise_faults()
        states = [len(set(auditor.transfers)) for auditor in self.auditors]
        print(
            f"{len(self.bank.successes)} transfers, {[each.replies for each in self.auditors]} reads, {states} states"
        )
        self.processes["follower"].terminate()
        assert self.processes["follower"].wait(STOP_S) == 0
        compared = self.try_respkv("compare", _url(self.cluster.nodes[0]), "--url", _url(self.addresses[0]))
        assert compared.returncode == 0, compared.stdout + compared.stderr
        with Connection(self.cluster.port) as source, Connection(self.addresses[0].port) as standby:
            assert standby("FCALL", "version", 0) == source("FCALL", "version", 0) > 0
            if self.has_documents:
                query = "FT.SEARCH", "orders", "@total:[0 +inf]", "NOCONTENT", "LIMIT", 0, 100
                _, *orders = source(*query)
                assert set(standby(*query)[1:]) == set(orders) == set(source("KEYS", "order:*")) != set()

    def _verify_feed(self) -> None:
        (period,) = wait_restorable(self.destination, self.raise_faults)
        lines = self.respkv("backup", "changes", self.url, "--until", format_time(period.until_us)).splitlines()
        wait_until(lambda: self.raise_faults() or len(self._lines()) >= len(lines), "the consumer is current")
        assert self._lines()[: len(lines)] == lines
        events, times_us = list(map(json.loads, lines)), defaultdict(list)
        assert {each["database"] for each in events if each["event"] == "flushed"} == {2}
        for event in (each for each in events if each["event"] != "flushed"):
            key = event["key"].encode() if "key" in event else b64decode(event["key_base64"])
            times_us[event["database"], key].append(parse_time_us(event["time"], 0))
        assert not [key for _, key in times_us if key.startswith(b"idle:")]
        written = [each for mixer in self.mixers for each in mixer.written]
        for teller in self.bank.actors:
            for transfer_id, at_us in teller.acknowledged_us.items():
                keys = teller.key, *self.bank.transfers[transfer_id][:2]
                written += ((0, key, teller.sent_us[transfer_id], at_us) for key in keys)
        for database, key, sent_us, at_us in written:
            is_named = any(sent_us - MARGIN_US <= each <= at_us + MARGIN_US for each in times_us[database, key])
            assert is_named or sent_us < period.from_us + MARGIN_US, f"the feed lacks {key} at {format_time(sent_us)}"


def _url(node: Any) -> str:
    return f"redis://{node.host}:{node.port}"
