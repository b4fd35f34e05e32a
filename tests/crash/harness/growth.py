"""A trial whose cluster changes its members while the clients run.

    with MembershipTrial(directory, nodes=1) as trial:
        trial.join()                                # n2, with clients of its own
        trial.join()
        trial.restart_with_join()
        trial.change("shard", "replicas", "3")      # see tests.crash.harness.change_faults for changes under faults
        trial.verify()

The cluster starts with more data than its logs retain, so that every new replica needs a snapshot.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Self

from respkv.constants.tunables import Tunables
from tests.crash.harness import application
from tests.crash.harness.application import Consumer, Ledger, Producer, Subscriber
from tests.crash.harness.clients import Connection, KeyspaceChecker
from tests.crash.harness.inject import Injector
from tests.crash.harness.network import Mesh
from tests.crash.harness.trial import Trial
from tests.support.cluster import ROOT, STABLE_LINKS, START_S, STOP_S, NodeProcess, TestCluster, environment, wait_until

BULK_VALUE = bytes(range(256)) * 400
OPTIONS = {
    "JOURNAL_SEGMENT_BYTES": "1mb",
    "JOURNAL_KEEP_BYTES": "3mb",
    "SNAPSHOT_BYTES_PER_SECOND": "8mb",
}
# For `assert_undisturbed`. An election fails the scripts in flight, and a broken link loses Pub/Sub messages, so a
# stall of a loaded machine must cause neither.
UNDISTURBED: dict[str, Any] = {"ELECTION_TIMEOUT_MS": "4000", "tunables": Tunables(**STABLE_LINKS)}


def status(node: NodeProcess) -> Any:
    return json.loads(node.call("CLUSTER", "CHANGE", "STATUS", timeout_s=STOP_S))


def wait_connected(cluster: TestCluster) -> None:
    """Waits until every node has the same map, and a link to every other node. `TestCluster.start` does not."""

    def is_connected() -> bool:
        seen = [status(node) for node in cluster.nodes]
        is_alive = all(each["is_alive"] for view in seen for each in view["nodes"])
        return is_alive and len({view["revision"] for view in seen}) == 1

    wait_until(is_connected, "all nodes are connected")


class MembershipTrial(Trial):
    """A `Trial` in which nodes join and leave. Every node also has the clients of `tests.crash.harness.application`.

    Attributes:
        removed: the nodes that have left the cluster. `cluster.nodes` has the others.
    """

    bulk_keys = 60
    bug_in_log = r"command_failed|connection_failed|a bad message|replica_damaged|node_failed(?!.*No space)"

    def __init__(
        self, directory: Path, *, seed: int = 1, nodes: int = 1, shards: int = 3, network: str = "plain", **options: Any
    ) -> None:
        settings: dict[str, Any] = {"think_s": 0.15} | OPTIONS | options | {"network": network, "watchers": False}
        super().__init__(directory, seed=seed, nodes=nodes, shards=shards, **settings)
        self.removed: list[NodeProcess] = []
        self.applications: list[Connection] = []
        self.ledger = Ledger([])

    @property
    def connections(self) -> list[Connection]:
        return [*super().connections, *self.applications]

    def __enter__(self) -> Self:
        super().__enter__()
        try:
            cluster, first = self.cluster, self.cluster.nodes[0]
            application.install(first)
            self.ledger = Ledger(self._application_tags())
            for number in range(self.bulk_keys):
                first.call("SET", f"bulk:{number}", BULK_VALUE, timeout_s=START_S)
            for node in cluster.nodes:
                self._start_application(node)
            self.wait_for_progress(replies=2)
        except BaseException:
            self.close()
            raise
        return self

    def close(self) -> None:
        super().close()
        for node in self.removed:
            node.kill()

    def _application_tags(self) -> list[str]:
        """Returns one hash tag for each shard."""
        keys = [self.cluster.keys_of_shard(shard, 1)[0] for shard in self.cluster.shard_ids]
        return [key[key.index("{") + 1 : key.index("}")] for key in keys]

    def _start_application(self, node: NodeProcess) -> None:
        added: list[Connection] = [kind(node, self.ledger) for kind in (Subscriber, Producer, Consumer)]
        checker = KeyspaceChecker(node, f"w.{node.name}", has_replica=False)
        checker.think_s *= 2  # there are up to six of them
        added.append(checker)
        self.applications += added
        for connection in added:
            connection.start()

    # -- changes

    def add_node(self) -> NodeProcess:
        """Configures the next node, without starting it."""
        node = self.cluster.add_node(f"n{len(self.cluster.nodes) + len(self.removed) + 1}")
        self.injectors[node.name] = Injector(node)
        return node

    def join(self) -> NodeProcess:
        """Starts the next node and its clients. Waits until all nodes are connected to it."""
        node = self.add_node()
        self.record_event(f"{node.name} joins")
        self.start_empty(node)
        wait_until(node.answers, f"{node.name} has joined")
        self.wait_connected()
        for client in self._clients(node, int(node.name[1:]) - 1):
            self.clients.append(client)
            client.start()
        self._start_application(node)
        return node

    def restart_with_join(self) -> None:
        """Restarts the first node with the option `join`, and forgets how that has disturbed the clients."""
        self.record_event("n1 restarts with the option join")
        self.cluster.restart_with_join()
        self.wait_connected()
        self.wait_for_messages()
        for each in self.connections:
            each.errors, each.reconnects = [], 0
            if isinstance(each, Subscriber):
                each.gaps.clear()

    def wait_for_messages(self) -> None:
        """Waits until all clients have made progress, and each subscriber has got a new message from every node."""
        self.wait_for_progress(replies=2)
        before = {each: dict(each.latest) for each in self.applications if isinstance(each, Subscriber)}
        pairs = [(each, node.name) for each in before for node in self.cluster.nodes]
        wait_until(
            lambda: all(each.latest.get(name) != before[each].get(name) for each, name in pairs), "messages flow"
        )

    def start_empty(self, node: NodeProcess) -> None:
        """Starts a node that has to join. It gets its proxy afterwards, because it registers the port it listens on."""
        if isinstance(self.network, Mesh):
            self.network.remove(node)
            node.start()
            wait_until(lambda: not node.running or node.answers(), f"{node.name} has joined or was refused")
            node.kill()
            self.network.add(node)
        node.start()

    def wait_connected(self) -> None:
        wait_connected(self.cluster)

    def change(self, *words: str) -> None:
        """Runs a change to its end. A node that it removes must exit by itself."""
        self.record_event(" ".join(words))
        self.cluster.change(*words)
        self.finish_change(*words)

    def finish_change(self, *words: str) -> None:
        """Waits for the effects of a completed change on the nodes and their clients."""
        if words[0] == "node":
            self._retire(self.cluster[words[2]])
        self.wait_connected()
        wait_until(self._replicas_match_map, "every node has exactly the replicas that the map assigns to it")
        self.wait_for_progress(replies=2)

    def _retire(self, node: NodeProcess) -> None:
        wait_until(lambda: not node.running, f"the removed {node.name} exits")
        assert node.process is not None
        assert node.process.returncode == 0 or "was removed" in node.log()[-2000:], node.log()[-3000:]
        self.cluster.nodes.remove(node)
        self.removed.append(node)
        for connection in self.connections:
            if connection.node is node:
                connection.stop()
                connection.join(STOP_S)

    def _replicas_match_map(self) -> bool:
        """Also waits for a replica that lost its disk to vote again, so that two disk losses never overlap."""
        held = {node.name: node.shards() for node in self.cluster.nodes}
        if any(fields["role"] not in ("leader", "follower") for each in held.values() for fields in each.values()):
            return False
        shards = status(self.cluster.nodes[0])["shards"]
        for name, replicas in held.items():
            if replicas.keys() != {shard["id"] for shard in shards if name in shard["replicas"]}:
                return False
        return all(sorted(shard["voters"]) == sorted(shard["replicas"]) for shard in shards)

    # -- verification

    def assert_undisturbed(self) -> None:
        """Asserts that no client has had an error, or lost its connection or a message while its node was a member.

        The clients of a removed node may lose their connection, but must not get an error either.
        """
        connections = [each for each in self.connections if isinstance(each, Connection)]
        errors = {each.name: each.errors[:3] for each in connections if each.errors}
        assert not errors, errors
        members = self.cluster.nodes
        for each in connections:
            assert each.node not in members or each.cluster_view or not each.reconnects, f"{each.name} was disconnected"
            if isinstance(each, Subscriber):
                assert not each.gaps, f"{each.name} has missed messages from {each.gaps}"
                assert each.node not in members or each.latest.keys() >= {node.name for node in members}

    def verify(self) -> str:
        summary = super().verify()
        for node in self.cluster.nodes:
            self.ledger.check(node)
            with node.client() as client:
                keys = [f"bulk:{number}" for number in range(self.bulk_keys)]
                assert client.mget(keys) == [BULK_VALUE] * len(keys)
        for connection in self.applications:
            lost = [text for _, text in connection.errors if re.match(r"NOSCRIPT|NOPERM|WRONGPASS|NOAUTH|ERR", text)]
            assert not lost, f"{connection.name}: {lost[:3]}"
        for node in (*self.cluster.nodes, *self.removed):
            found = re.search(self.bug_in_log, log := node.log())
            assert not found, f"{node.name} logged:\n{log[max(0, found.start() - 300) :][:5000]}"
        return summary


@contextmanager
def command_line(node: NodeProcess, output: Path, *words: str) -> Iterator[subprocess.Popen[bytes]]:
    with output.open("wb") as file:
        command = [sys.executable, "-m", "respkv", *words, "--yes", "--url", f"{node.host}:{node.port}"]
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, cwd=ROOT, env=environment({})
        )
    try:
        yield process
    finally:
        process.kill()
        process.wait(STOP_S)
