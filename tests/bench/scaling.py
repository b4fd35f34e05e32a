"""The scaling benchmark: what more nodes, shards and processes give standalone clients and cluster clients.

With a core per node, the busiest node limits a cluster. A cluster's *capacity* is therefore estimated as its requests
per second of that node's CPU time.

The load generator does not follow MOVED, so cluster clients are modelled by one generator per shard, which sends keys
with a hash tag of that shard to the cluster port of its leader.
"""

import re
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from itertools import product
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import NamedTuple

from tests.bench import peers
from tests.bench.application_report import format_rate, format_table
from tests.bench.driver import DriverError, Load
from tests.bench.peers import Target
from tests.bench.plan import CREATE_USER, prefix_keys
from tests.bench.processes import cpu_seconds
from tests.bench.runs import FILL_PIPELINE, Bench
from tests.bench.sharding import hash_tags
from tests.bench.wire import ask
from tests.support.cluster import CLUSTER_PORT_OFFSET, TLS_PORT_OFFSET

VIEWS = ("standalone", "cluster")


class Command(NamedTuple):
    """`share` scales the number of requests, so that the runs have similar durations."""

    title: str
    template: str
    share: float


COMMANDS = {
    "get": Command("`GET`", "GET %k", 1),
    "setex": Command("`SET ... EX`", "SET session:%k %v EX 3600", 1 / 2),
    "mget": Command("`MGET` of 5", "MGET" + 5 * " %k", 1 / 6),
    "mset": Command("`MSET` of 2", "MSET" + 2 * " %k %v", 1 / 6),
}


class Layout(NamedTuple):
    """A cluster's size. With `shares_port`, it is one machine's `--processes`, whose shards have one replica."""

    nodes: int
    shards: int
    shares_port: bool = False

    @classmethod
    def parse(cls, text: str) -> "Layout":
        """Raises ValueError."""
        if found := re.fullmatch(r"([1-9]\d*)x([1-9]\d*)", text):
            return cls(int(found[1]), int(found[2]))
        if found := re.fullmatch(r"p([1-9]\d*)", text):
            return cls(int(found[1]), int(found[1]), shares_port=True)
        raise ValueError(f"a layout is nodes and shards such as 3x1, or processes such as p4; not {text}")

    @property
    def title(self) -> str:
        return f"`--processes {self.nodes}`" if self.shares_port else f"Nodes: {self.nodes}, shards: {self.shards}"


class Endpoint(NamedTuple):
    """The port of one load generator, and the hash tag of its keys."""

    port: int
    tag: str = ""


@dataclass(frozen=True)
class ScalingBench:
    """Measures the version of respkv in `code`. The connections of `bench.load` are per node.

    The methods raise PeerError, ServerError or DriverError.

    Attributes:
        problems: the reasons why figures are unreliable, such as error replies.
    """

    bench: Bench
    views: Sequence[str]
    commands: Sequence[Command]
    rounds: int
    code: Path = peers.REPOSITORY
    problems: set[str] = field(default_factory=set)

    def table(self, layouts: Sequence[Layout]) -> str:
        """Formats each layout's capacity, and its ratio to that of the first layout."""
        by_row = zip(*[list(self._capacities(layout)) for layout in layouts], strict=True)
        rows = [
            [view.title(), command.title, *(f"{format_rate(each)} ({each / found[0]:.2f})" for each in found)]
            for (view, command), found in zip(product(self.views, self.commands), by_row, strict=True)
        ]
        return format_table(["Client", "Command", *(layout.title for layout in layouts)], rows)

    def _capacities(self, layout: Layout) -> Iterator[float]:
        self.bench.progress(f"{layout.title}: starting")
        with (
            TemporaryDirectory(dir=self.bench.directory.parent) as directory,
            peers.start_respkv_cluster(
                Path(directory),
                layout.shards,
                "always",
                self.code,
                nodes=layout.nodes,
                replicas=1 if layout.shares_port else min(layout.nodes, peers.NODES),
                shares_port=layout.shares_port,
                tls=self.bench.load.tls,
                CLUSTER_DATABASES="2",
                **peers.FIXED_LEADERS,
            ) as target,
        ):
            ask(target.port, *CREATE_USER.split())
            for view in self.views:
                endpoints = self._endpoints(target, view)
                self._fill(target, endpoints)
                for command in self.commands:
                    self.bench.progress(f"{layout.title}: {view} {command.title}")
                    yield median(self._capacity(target, endpoints, command) for _ in range(self.rounds))
            self.problems.update(f"{layout.title}: {problem}" for problem in target.problems())

    def _endpoints(self, target: Target, view: str) -> list[Endpoint]:
        offset = TLS_PORT_OFFSET if self.bench.load.tls else 0
        if view == "cluster":
            shards = zip(target.leader_ports, hash_tags(target.port), strict=True)
            return [Endpoint(port + CLUSTER_PORT_OFFSET + offset, tag) for port, tag in shards]
        if target.shared_port:
            return [Endpoint(target.shared_port)]
        return [Endpoint(target.port + number + offset) for number in range(len(target.processes))]

    def _fill(self, target: Target, endpoints: Sequence[Endpoint]) -> None:
        base = self.bench.load
        for tag in {endpoint.tag for endpoint in endpoints}:
            load = replace(base, command=prefix_keys(f"SET {tag}%n %v"), pipeline=FILL_PIPELINE, connections=1)
            self._send(target.port, replace(load, requests=base.keyspace, tls=False))

    def _capacity(self, target: Target, endpoints: Sequence[Endpoint], command: Command) -> float:
        _, connecting_s = self._run(target, endpoints, "PING", requests=0)
        requests, total_s = self._run(target, endpoints, command.template, self.bench.load.requests * command.share)
        busiest_s = max(total - connecting for total, connecting in zip(total_s, connecting_s, strict=True))
        if busiest_s <= 0:
            raise DriverError(f"{command.title} took less CPU time than connecting; raise --requests")
        return requests / busiest_s

    def _run(
        self, target: Target, endpoints: Sequence[Endpoint], template: str, requests: float
    ) -> tuple[int, list[float]]:
        """Sends each endpoint an equal share of the requests. Returns their number, and each node's CPU seconds."""
        connections = max(1, self.bench.load.connections * len(target.processes) // len(endpoints))
        load = replace(self.bench.load, connections=connections, requests=max(1, int(requests / len(endpoints))))

        def send(seed: int, endpoint: Endpoint) -> int:
            command = prefix_keys(template.replace("%k", f"{endpoint.tag}%k"))
            return self._send(endpoint.port, replace(load, command=command, seed=seed))

        before = [cpu_seconds([pid]) for pid in target.processes]
        with ThreadPoolExecutor(len(endpoints)) as pool:
            sent = sum(pool.map(send, range(1, len(endpoints) + 1), endpoints))
        return sent, [cpu_seconds([pid]) - start for pid, start in zip(target.processes, before, strict=True)]

    def _send(self, port: int, load: Load) -> int:
        sample = self.bench.driver.run(port, load)
        self.problems.update(f"{load.command}: {problem}" for problem in sample.problems())
        return sample.commands
