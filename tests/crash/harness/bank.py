"""A trial of cross-shard atomicity: clients move money and queued jobs between keys without hash tags, under faults.

Every transfer also appends its id to its teller's ledger, so the ledgers determine each balance. The invariants are:

- Every read of all accounts, by MGET, MULTI or script, adds up to 0.
- In every export and at the end, the balances are those that the ledgers imply, and no transfer or job occurs twice.
- An export has everything that was acknowledged before it began, and nothing that was refused as not applied. A command
  that ended with TIMEOUT or a broken connection may or may not have been applied.
- A job that BLMOVE has returned to a worker is in that worker's list.
"""

from __future__ import annotations

import io
import random
import threading
import time
import traceback
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple, Self

import hiredis

from respkv.admin.client import Address, ClientError
from respkv.admin.transfer import files
from respkv.admin.transfer.export.exporting import write_export
from respkv.admin.transfer.pipeline import Pipeline
from respkv.keyspace import rdb
from tests.crash.harness.trial import Trial
from tests.support.cluster import NodeProcess, TestCluster

TELLERS = 32
ACCOUNTS = [b"account:%d" % number for number in range(40)]
QUEUE = b"queue"
RECONNECT_S = 0.1
IN_FLIGHT_S = 0.5  # a reply that a killed node had already caused arrives within this time
NOT_APPLIED = ("CLUSTERDOWN", "LOADING", "MISCONF", "EXECABORT")

# The source, the destination and the ledger are the first three of KEYS followed by ARGV.
TRANSFER = """
local words = {unpack(KEYS)}
for _, word in ipairs(ARGV) do table.insert(words, word) end
local source, destination, ledger, id, amount = unpack(words)
redis.call('SET', source, redis.call('GET', source) - amount)
redis.call('SET', destination, redis.call('GET', destination) + amount)
return redis.call('RPUSH', ledger, id)
"""
READ_ALL = "local found = {} for i, key in ipairs(ARGV) do found[i] = redis.call('GET', key) end return found"

Data = dict[bytes, Any]
"""The value of each key: bytes or a list."""


class Transfer(NamedTuple):
    source: bytes
    destination: bytes
    amount: int


class Failed(Exception):
    """A command has failed in a way that a fault may cause."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.is_not_applied = text.startswith(NOT_APPLIED)


class Actor(threading.Thread):
    """A client of `node` that repeats `step` until it is stopped. `fault` describes a violated invariant.

    Attributes:
        key: the list that only this actor writes to, if any: a teller's ledger or a worker's jobs.
        acknowledged, not_applied: the ids of its transfers or jobs with that outcome, in order.
    """

    think_s = 0.05

    def __init__(self, bank: Bank, node: NodeProcess, name: str) -> None:
        super().__init__(name=name, daemon=True)
        self.bank = bank
        self.node = node
        self.random = random.Random(f"{bank.seed} {name}")
        self.key = b""
        self.replies = 0
        self.fault: str | None = None
        self.errors: Counter[str] = Counter()
        self.acknowledged: list[bytes] = []
        self.not_applied: list[bytes] = []
        self._ids = 0
        self._link: Pipeline | None = None
        self._stop_requested = threading.Event()

    def step(self) -> None:
        raise NotImplementedError

    def stop(self) -> None:
        self._stop_requested.set()

    def run(self) -> None:
        while self.fault is None and not self._stop_requested.wait(self.random.uniform(0, 2 * self.think_s)):
            try:
                self.step()
                self.replies += 1
            except (Failed, ClientError) as error:
                self.errors[str(error).split()[0] if isinstance(error, Failed) else "connection"] += 1
                self._disconnect()
                time.sleep(RECONNECT_S)
            except Exception:  # noqa: BLE001 - the trial reports it
                self.fault = traceback.format_exc()
        self._disconnect()

    def _disconnect(self) -> None:
        if self._link is not None:
            self._link.close()
        self._link = None

    def call(self, *commands: Sequence[Any]) -> Any:
        """Pipelines the commands and returns the last reply. Raises `Failed` and ClientError."""
        self._link = self._link or Pipeline(Address(self.node.host, self.node.port))
        reply = self._link.ask(commands)[-1]
        if isinstance(reply, hiredis.ReplyError):
            assert str(reply).startswith((*NOT_APPLIED, "TIMEOUT")), (reply, commands)
            raise Failed(str(reply))
        assert not isinstance(reply, list) or not any(isinstance(each, Exception) for each in reply), (reply, commands)
        return reply

    def next_id(self) -> bytes:
        self._ids += 1
        return b"%s/%d" % (self.name.encode(), self._ids)

    def write(self, write_id: bytes, *commands: Sequence[Any]) -> bool:
        """Sends a write and records its outcome. Returns False if a watched key had changed."""
        try:
            is_applied = self.call(*commands) is not None
        except Failed as failure:
            if failure.is_not_applied:
                self.not_applied.append(write_id)
            raise
        (self.acknowledged if is_applied else self.not_applied).append(write_id)
        return is_applied


class Teller(Actor):
    """Transfers money by MULTI, by WATCH, and by a script that declares all, some or none of its keys."""

    def step(self) -> None:
        (source, destination), amount = self.random.sample(ACCOUNTS, 2), self.random.randint(1, 1000)
        transfer_id, ledger = self.next_id(), self.key
        self.bank.transfers[transfer_id] = Transfer(source, destination, amount)
        record = "RPUSH", ledger, transfer_id
        match method := self.random.choice(("MULTI", "WATCH", "script")):
            case "MULTI":
                changes = ("DECRBY", source, amount), ("INCRBY", destination, amount)
                commands = [("MULTI",), *changes, record, ("EXEC",)]
            case "WATCH":
                self.call(("WATCH", source, destination))
                first, second = map(int, self.call(("MGET", source, destination)))
                changes = ("SET", source, first - amount), ("SET", destination, second + amount)
                commands = [("MULTI",), *changes, record, ("EXEC",)]
            case _:
                declared = self.random.choice((0, 1, 3))
                commands = [("EVAL", TRANSFER, declared, source, destination, ledger, transfer_id, amount)]
        if self.write(transfer_id, *commands):
            self.bank.successes.append(method)
            if self.bank.shards[source] != self.bank.shards[destination]:
                self.bank.crossed_at.append(time.monotonic())


class Auditor(Actor):
    """Reads all accounts at once, in each of `ways` in turn."""

    think_s = 0.1
    ways: tuple[str, ...] = ("sum by MGET", "sum by MULTI", "sum by script")

    def step(self) -> None:
        commands = {
            "sum by MGET": [("MGET", *ACCOUNTS)],
            "sum by MULTI": [("MULTI",), *(("GET", account) for account in ACCOUNTS), ("EXEC",)],
            "sum by script": [(self.random.choice(("EVAL", "EVAL_RO")), READ_ALL, 0, *ACCOUNTS)],
        }
        way = self.ways[self.replies % len(self.ways)]
        balances = self.call(*commands[way])
        assert (len(balances), sum(map(int, balances))) == (len(ACCOUNTS), 0), (way, balances)
        self.bank.successes.append(way)


class Producer(Actor):
    think_s = 0.2

    def step(self) -> None:
        job = self.next_id()
        self.write(job, ("LPUSH", QUEUE, job))


class Worker(Actor):
    """Moves jobs from the queue to its own list. `acknowledged` has the jobs that it was given."""

    think_s = 0.0

    def step(self) -> None:
        if (job := self.call(("BLMOVE", QUEUE, self.key, "RIGHT", "LEFT", 0.3))) is not None:
            self.acknowledged.append(job)
            self.bank.successes.append("BLMOVE")


class Exporter(Actor):
    """Exports the cluster through a random node, and checks the file."""

    think_s = 0.5

    def step(self) -> None:
        node = self.random.choice(self.bank.cluster.running or [self.node])
        acknowledged, output, warnings = self.bank.acknowledged(), io.BytesIO(), []
        write_export(Address(node.host, node.port), output, lambda *_: None, warnings.append)
        assert not warnings
        data = {key.name: rdb.load(key.payload, 1 << 30).content for key in files.read(output.getvalue())}
        self.bank.check(data, acknowledged)
        self.bank.successes.append("export")


class Bank:
    """The actors of one cluster, and the record of what they did.

    Attributes:
        transfers: every transfer that was attempted, by id.
        successes: the kind of each successful operation.
        shards: the shard of each account when the bank opened.
        crossed_at: when each transfer between two of those shards was acknowledged.
    """

    def __init__(self, cluster: TestCluster, seed: int) -> None:
        self.cluster = cluster
        self.seed = seed
        self.transfers: dict[bytes, Transfer] = {}
        self.successes: list[str] = []
        self.shards: dict[bytes, int] = {}
        self.crossed_at: list[float] = []
        self.actors: list[Actor] = []

    def open(self, counts: Mapping[type[Actor], int], think_s: Mapping[type[Actor], float] | None = None) -> None:
        """Creates the accounts, and starts `counts` actors of each kind, spread over the nodes.

        `think_s` overrides the mean pause between the steps of a kind of actor.
        """
        cluster, nodes = self.cluster, self.cluster.nodes
        nodes[0].call("MSET", *(word for account in ACCOUNTS for word in (account, b"0")))
        self.shards = dict(zip(ACCOUNTS, cluster.shards_of(ACCOUNTS), strict=True))
        for kind, count in counts.items():
            self.actors += [kind(self, nodes[i % len(nodes)], f"{kind.__name__}{i}") for i in range(count)]
        lists = (b"taken:%d" % i for i in range(1000))
        if cluster.shard_count > 1:
            queue_shard = cluster.shard_of(QUEUE)
            lists = (key for key in lists if cluster.shard_of(key) != queue_shard)
        for actor in self.actors:
            if isinstance(actor, Teller):
                actor.key = b"ledger:" + actor.name.encode()
            elif isinstance(actor, Worker):
                actor.key = next(lists)
            actor.think_s = (think_s or {}).get(type(actor), actor.think_s)
            actor.start()

    def raise_faults(self) -> None:
        for actor in self.actors:
            assert actor.fault is None, f"{actor.name}: {actor.fault}"

    def acknowledged(self) -> dict[Actor, list[bytes]]:
        return {actor: actor.acknowledged.copy() for actor in self.actors}

    def check(self, data: Data, acknowledged: dict[Actor, list[bytes]]) -> None:
        """Checks a state of all keys that was read after the writes in `acknowledged`."""
        transfers = _items(data, b"ledger:")
        found = Counter(transfers + _items(data, QUEUE) + _items(data, b"taken:"))
        assert not (repeated := [each for each, count in found.items() if count > 1]), f"repeated: {repeated}"
        for actor, ids in acknowledged.items():
            present = set(data.get(actor.key, ())) if isinstance(actor, Worker) else found.keys()
            assert not (lost := set(ids) - present), f"{actor.name} lost {lost}"
            assert len(set(ids)) == len(ids), f"{actor.name} was given a job twice"
            assert not (applied := found.keys() & actor.not_applied.copy()), f"applied although refused: {applied}"
        balances = {account: int(data[account]) for account in ACCOUNTS}
        assert balances == _balances(map(self.transfers.__getitem__, transfers)), "balances differ from the ledgers"

    def verify(self) -> None:
        """Checks the final state through every node. The actors must have stopped."""
        self.raise_faults()
        lists = [QUEUE, *(actor.key for actor in self.actors if actor.key)]
        for node in self.cluster.nodes:
            self.check(_read_all(node, lists), self.acknowledged())


class BankTrial(Trial):
    """A `Trial` whose only clients are the actors of a `Bank`.

    Attributes:
        pauses_s: for how long no cross-shard transfer was acknowledged after each `kill_coordinator`.
    """

    def __init__(self, directory: Path, *, tellers: int = TELLERS, **options: Any) -> None:
        super().__init__(directory, clients_per_node=0, watchers=False, **options)
        self.bank = Bank(self.cluster, self.seed)
        self.pauses_s: list[float] = []
        self._tellers = tellers

    @property
    def connections(self) -> list[Any]:
        return self.bank.actors

    def __enter__(self) -> Self:
        super().__enter__()
        try:
            nodes = len(self.cluster.nodes)
            self.bank.open({Teller: self._tellers, Auditor: nodes, Producer: nodes, Worker: nodes, Exporter: 1})
            self.wait_for_progress()
        except BaseException:
            self.close()
            raise
        return self

    def wait_for_progress(self, connections: Sequence[Any] | None = None, replies: int = 1) -> None:
        super().wait_for_progress(connections, replies)
        self.bank.raise_faults()

    def kill_coordinator(self, down_s: float) -> None:
        """Kills the leader of shard 0, restarts it after `down_s`, and records the pause of cross-shard writes."""
        self.cycles += 1
        victim = self.cluster.leader(0)
        self.record_event(f"kill the coordinator {victim.name}, for {down_s:.1f} s")
        killed_at = time.monotonic()
        victim.kill()
        time.sleep(down_s)
        self.heal_all()
        self.wait_for_progress()
        times = [killed_at, *sorted(at for at in self.bank.crossed_at if at > killed_at), time.monotonic()]
        self.pauses_s.append(max(end - start for start, end in pairwise(times) if start < killed_at + IN_FLIGHT_S))

    def verify(self) -> str:
        self.record_event("verifying")
        self.stop_clients()
        self.bank.verify()
        for node in self.cluster.nodes:
            assert "command_failed" not in node.log(), node.log()[-5000:]
        self.cluster.assert_replicas_equal()
        successes = Counter(self.bank.successes)
        errors = sum((actor.errors for actor in self.bank.actors), Counter())
        pauses = ", ".join(f"{pause_s:.2f}" for pause_s in sorted(self.pauses_s))
        return f"{self.cycles} faults, {dict(successes)}, errors {dict(errors)}: everything adds up" + (
            f"; cross-shard writes paused for {pauses} s after the coordinator was killed" if pauses else ""
        )


def _items(data: Data, prefix: bytes) -> list[bytes]:
    return [item for key, items in data.items() if key.startswith(prefix) for item in items]


def _balances(transfers: Iterable[Transfer]) -> dict[bytes, int]:
    balances = dict.fromkeys(ACCOUNTS, 0)
    for source, destination, amount in transfers:
        balances[source] -= amount
        balances[destination] += amount
    return balances


def _read_all(node: NodeProcess, lists: list[bytes]) -> Data:
    """Reads the accounts and `lists` in one transaction, because a timed-out write may still be in flight."""
    with Pipeline(Address(node.host, node.port)) as client:
        reads = [*(("GET", key) for key in ACCOUNTS), *(("LRANGE", key, 0, -1) for key in lists)]
        return dict(zip(ACCOUNTS + lists, client.checked([("MULTI",), *reads, ("EXEC",)])[-1], strict=True))
