"""A trial runs clients of every command on a real cluster, injects faults and then verifies the invariants.

    with Trial(directory, seed=1) as trial:
        trial.cycle("kill the leader")      # injects and ends the fault; the cluster must then recover by itself
        trial.verify()                      # stops the clients and checks everything

After each fault, every node that stopped (killed by the trial, or by its own disk failure) is restarted once and must
recover. Clients of nodes that a fault spares may wait but must see no error. Between faults, cluster clients with
outdated slot maps scan the keyspace. `verify` reads every key through every node, compares the replicas, and checks the
history for linearizability with tests.sim.
"""

from __future__ import annotations

import random
import time
from collections.abc import Sequence
from pathlib import Path
from types import TracebackType
from typing import Self

import hiredis

from respkv.constants.tunables import DEFAULT_TUNABLES, Tunables
from tests.crash.harness import nemesis
from tests.crash.harness.clients import Client, Connection, Groups, KeyspaceChecker, constant_keys
from tests.crash.harness.inject import Injector
from tests.crash.harness.network import Mesh, Namespaces, Network
from tests.crash.harness.outdated_maps import OutdatedMaps
from tests.sim.checks.linearizable import History, check
from tests.support.cluster import STOP_S, NodeProcess, TestCluster, wait_until

HEAL_S = 90.0
PIPELINE_MAX = 8
PROGRESS_REPLIES = PIPELINE_MAX + 1  # so that no reply to a command from before the wait is outstanding
READ_KEYS = 200


class Trial:
    """A cluster with clients, under faults.

    `network` is "mesh" (proxies), "namespaces" (only inside `tests.crash.harness.isolated`) or "plain". `think_s` is a
    client's mean pause between pipelines.
    """

    def __init__(
        self,
        directory: Path,
        *,
        seed: int = 1,
        nodes: int = 3,
        shards: int = 3,
        replicas: int = 5,
        network: str = "mesh",
        clients_per_node: int = 2,
        think_s: float = 0.05,
        watchers: bool = True,
        tunables: Tunables = DEFAULT_TUNABLES,
        **options: str,
    ) -> None:
        self.seed = seed
        self.random = random.Random(seed)
        hosts = Namespaces.hosts(nodes) if network == "namespaces" else ()
        self.cluster = TestCluster(directory, nodes, shards, replicas, hosts, tunables=tunables, **options)
        self.replicas = min(nodes, replicas)
        self.injectors = {node.name: Injector(node) for node in self.cluster.nodes}
        self.network: Network | None = None
        if network != "plain":
            self.network = (Mesh if network == "mesh" else Namespaces)(self.cluster.nodes)
        self.history = History()
        self.groups = Groups(seed, width=3 * nodes)
        self._clients_per_node, self._think_s = clients_per_node, think_s
        self.clients = [each for number, node in enumerate(self.cluster.nodes) for each in self._clients(node, number)]
        self.watchers = [KeyspaceChecker(node, f"w.{node.name}") for node in self.cluster.nodes] if watchers else []
        self.outdated_maps = OutdatedMaps(self.cluster)
        self.event_log: list[str] = []
        self.cycles = 0
        self._began = time.monotonic()

    def _clients(self, node: NodeProcess, number: int) -> list[Client]:
        """Creates a node's unpipelined and pipelined clients. On every third node the latter use the cluster view."""
        made = []
        for place in range(self._clients_per_node):
            pipelined = place % 2 == 1
            name = f"{self.seed}.{node.name}.{place}"
            view = pipelined and number % 3 == 2
            pipeline = PIPELINE_MAX if pipelined else 1
            client = Client(node, name, self.history, self.groups, pipeline=pipeline, cluster_view=view)
            client.think_s = self._think_s
            made.append(client)
        return made

    @property
    def connections(self) -> list[Connection]:
        return [*self.clients, *self.watchers]

    # -- lifecycle

    def __enter__(self) -> Self:
        try:
            self.cluster.start()
            with self.cluster.nodes[0].client() as client:
                client.mset(constant_keys())
            for connection in self.connections:
                connection.start()
            self.wait_for_progress()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()
        if error is not None:
            error.add_note("\n".join(["what happened:", *self.event_log]))

    def close(self) -> None:
        self.outdated_maps.close()
        for connection in self.connections:
            connection.stop()
        for node in self.cluster.running:
            node.kill()
        if self.network is not None:
            self.network.close()

    def record_event(self, text: str) -> None:
        self.event_log.append(f"{time.monotonic() - self._began:8.2f} s  {text}")

    # -- faults

    def cycle(self, kind: str, seconds: float | None = None) -> None:
        """Injects one fault and waits until the cluster has recovered."""
        self.cycles += 1
        fault = nemesis.FAULTS[kind]
        lasts_s = seconds if seconds is not None else self.random.uniform(*fault.lasts_s)
        self.record_event(f"{kind}, for {lasts_s:.1f} s")
        self.outdated_maps.check()
        self.outdated_maps.connect(self.cluster.running)
        since = time.monotonic()
        with fault.run(self) as spared:
            time.sleep(lasts_s)
            self.outdated_maps.connect(spared)
        self.heal_all()
        self.wait_for_progress()
        self._check_spared(kind, spared, since)

    def heal_all(self) -> None:
        """Removes every fault, restarts stopped nodes, and waits until the cluster serves."""
        if self.network is not None:
            self.network.heal()
        for injector in self.injectors.values():
            injector.heal_disk()
            injector.shift_clock(0)
        for node in self.cluster.nodes:
            if not node.running:
                self.record_event(f"{node.name} is started again")
                node.start()
        self.cluster.wait_ready(HEAL_S)

    def wait_for_progress(
        self, connections: Sequence[Connection] | None = None, replies: int = PROGRESS_REPLIES
    ) -> None:
        """Waits until every client, or each of `connections`, has received `replies` more replies.

        One reply suffices for a `KeyspaceChecker`, whose commands are expensive.
        """
        targets = [
            (one, one.replies + (1 if isinstance(one, KeyspaceChecker) else replies))
            for one in connections or self.connections
            if one.is_alive()
        ]
        for client in self.clients:
            client.burst(replies)
        wait_until(
            lambda: all(one.replies >= count or one.fault for one, count in targets),
            "the clients make progress",
            HEAL_S,
        )
        for client in self.clients:  # the faster ones have ended their burst
            client.burst(0)

    def clients_of(self, nodes: Sequence[NodeProcess]) -> list[Client]:
        """Returns the clients that use the standalone view of one of these nodes."""
        return [client for client in self.clients if client.node in nodes and not client.cluster_view]

    def _check_spared(self, kind: str, spared: Sequence[NodeProcess], since: float) -> None:
        """Asserts that the clients of spared nodes saw no error."""
        for client in self.clients_of(spared):
            errors = [text for at, text in client.errors if at >= since]
            assert not errors, f"{kind}: client {client.name} of {client.node.name}, which was spared, saw {errors[:3]}"

    # -- verification

    def verify(self) -> str:
        """Raises AssertionError on a violation; otherwise returns a one-line summary of what was checked."""
        self.record_event("verifying")
        self.outdated_maps.check()
        self.stop_clients()
        for connection in self.connections:
            assert connection.fault is None, f"{connection.name}: {connection.fault}"
        for node in self.cluster.nodes:
            self._read_all(node)
        verdict = check(self.history.operations, expiry=False)  # no key expires during a trial
        assert verdict.is_linearizable, str(verdict)
        self.cluster.assert_replicas_equal()
        outcomes = [operation.outcome for operation in self.history.operations]
        return (
            f"{self.cycles} faults, {len(outcomes)} operations ({outcomes.count('unknown')} of unknown outcome, "
            f"{outcomes.count('not applied')} not applied), {self.outdated_maps.scans} scans with outdated slot maps: "
            "linearizable, replicas equal"
        )

    def stop_clients(self) -> None:
        for connection in self.connections:
            connection.stop()
        for connection in self.connections:
            connection.join(STOP_S)
            assert not connection.is_alive(), f"{connection.name} hangs"

    def _read_all(self, node: NodeProcess) -> None:
        """Adds a final read of each key to the history, so that a lost acknowledged write fails the check."""
        keys = sorted({key for operation in self.history.operations for key in _keys(operation.args)})
        reader = hiredis.Reader()
        with node.connect(30) as connection:
            for start in range(0, len(keys), READ_KEYS):
                part, now = keys[start : start + READ_KEYS], time.monotonic()
                asked = [self.history.invoke(f"end.{node.name}", (b"GET", key), now) for key in part]
                connection.sendall(b"".join(hiredis.pack_command(operation.args) for operation in asked))
                for operation in asked:
                    while (reply := reader.gets()) is False:
                        reader.feed(connection.recv(1 << 16))
                    assert not isinstance(reply, Exception), f"{operation.args}: {reply}"
                    operation.complete(time.monotonic(), reply)


def _keys(args: tuple[bytes, ...]) -> list[bytes]:
    return [arg for arg in args[1:] if arg[1:2] == b"{"]
