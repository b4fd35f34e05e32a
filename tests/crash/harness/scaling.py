"""A trial whose cluster adds and removes shards while the clients run.

    with ScalingTrial(directory, shards=1) as trial:
        trial.change("shard", "add")        # see tests.crash.harness.migration_faults for changes under faults
        trial.verify()

Besides the linearizability check and the queues and scripts of `tests.crash.harness.application`, it has cross-shard
transactions (`tests.crash.harness.bank`), a consumer group (`tests.crash.harness.queues`), and keys of every type in
several databases (`tests.released.datatypes`).
"""

from __future__ import annotations

from pathlib import Path
from typing import Any, Self

from tests.crash.harness import bank, queues
from tests.crash.harness.application import Consumer, Producer
from tests.crash.harness.breakpoints import Breakpoints
from tests.crash.harness.clients import Connection, KeyspaceChecker
from tests.crash.harness.growth import MembershipTrial
from tests.released import datatypes
from tests.support.cluster import STABLE_LEADERS, NodeProcess, wait_until

SMALL_KEYS = [b"small:%d" % number for number in range(2000)]
LARGE_KEY = b"large{1500}"  # this hash tag moves to the second shard, and then to the third
LARGE_VALUE = bytes(range(251)) * 4300  # above 1 MiB, so it is copied in chunks


class Auditor(bank.Auditor):
    """Reads without a script, whose round trip per account would occupy shard 0 for seconds on a loaded machine."""

    ways = ("sum by MGET", "sum by MULTI")


# Cross-shard transactions and keyspace scans are expensive. On a loaded machine, more would saturate shard 0.
ACTORS = {bank.Teller: 2, Auditor: 1, bank.Producer: 1, bank.Worker: 1}
ACTOR_THINK_S = {bank.Teller: 0.5, Auditor: 1.5, bank.Producer: 0.7, bank.Worker: 0.4}
CHECKER_THINK_S = 3.0
THINK_S = 0.3
# A cross-shard script waits for stalled or killed participants. Other commands must not fail with BUSY meanwhile.
OPTIONS = STABLE_LEADERS | {"BUSY_REPLY_THRESHOLD_MS": "0"}


class ScalingTrial(MembershipTrial):
    """A `MembershipTrial` whose shards have three replicas, and whose nodes can stop at `breakpoints`."""

    bulk_keys = 2  # no new replica needs a snapshot

    def __init__(self, directory: Path, *, nodes: int = 3, **options: Any) -> None:
        super().__init__(directory, nodes=nodes, replicas=3, think_s=THINK_S, **OPTIONS | options)
        self.bank = bank.Bank(self.cluster, self.seed)
        self.breakpoints = Breakpoints(directory)
        for node in self.cluster.nodes:
            self.breakpoints.attach(node)
        self._stream: queues.Traffic | None = None
        self._datatypes: dict[str, Any] = {}

    @property
    def connections(self) -> list[Any]:
        return [*super().connections, *self.bank.actors]

    def __enter__(self) -> Self:
        try:
            self.cluster.start()
            first = self.cluster.nodes[0]
            datatypes.write(first)
            self._datatypes = datatypes.contents(first)
            with first.client() as client:
                client.mset(dict(zip(SMALL_KEYS, SMALL_KEYS, strict=True)) | {LARGE_KEY: LARGE_VALUE})
                client.xgroup_create("stream", "group", mkstream=True)
            super().__enter__()
            self.bank.open(ACTORS, ACTOR_THINK_S)
            self._stream = queues.Traffic(queues.Streams, self.cluster.nodes[-1:], THINK_S)
        except BaseException:
            self.close()
            raise
        return self

    def close(self) -> None:
        if self._stream is not None:
            self._stream.abort()
        super().close()

    def _application_tags(self) -> list[str]:
        return ["a", "b", "c", "1500"]  # each belongs to another one of four shards

    def _start_application(self, node: NodeProcess) -> None:
        added: list[Connection] = [Producer(node, self.ledger), Consumer(node, self.ledger)]
        for connection in added:
            connection.think_s = THINK_S
        if not self.applications:
            added.append(checker := KeyspaceChecker(node, f"w.{node.name}"))
            checker.think_s = CHECKER_THINK_S
        self.applications += added
        for connection in added:
            connection.start()

    def finish_change(self, *words: str) -> None:
        self.cluster.refresh_shards()
        wait_until(self._replicas_match_map, "every node has exactly the replicas that the map assigns to it")
        self.bank.raise_faults()

    # -- verification

    def assert_undisturbed(self) -> None:
        assert self._stream is not None
        errors = {actor.name: actor.errors for actor in self.bank.actors if actor.errors}
        assert (errors, self._stream.errors, self._stream.in_doubt) == ({}, {}, set())
        super().assert_undisturbed()

    def verify(self) -> str:
        assert self._stream is not None
        self.wait_for_progress(replies=1)
        self._stream.stop()
        self._stream.check()
        summary = super().verify()
        self.bank.verify()
        last = self.cluster.nodes[-1]
        assert datatypes.contents(last) == self._datatypes
        with last.client() as client:
            assert client.mget(SMALL_KEYS) == SMALL_KEYS
            assert client.get(LARGE_KEY) == LARGE_VALUE
            keys = client.keys()
            assert len(keys) == len(set(keys)) == client.dbsize(), "a key is on two shards"
        return summary
