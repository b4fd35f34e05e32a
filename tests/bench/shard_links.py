"""What three shards cost a program for one Redis, when the links between the nodes are delayed.

Three clusters of three nodes take each workload in turn: one shard, three shards whose leaders stay apart, and three
shards with default leader placement. All clients connect to n1, which leads shard 0. The last cluster has short
placement delays, and gets the workload before each run until its leaders are together, or for `SETTLE_S`.
Log entries per operation, in all shards, show how well commands share commits. They vary less than the rates.

A second table shows what it costs to have the leaders together: single-key commands from clients of all nodes. Nodes
that share cores hide that cost in their throughput, so it also has the capacity, as `tests.bench.scaling` defines it.
"""

import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from hashlib import sha1
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from respkv.constants.tunables import DEFAULT_TUNABLES, Tunables
from tests.bench import peers, shared_connection
from tests.bench.delayed_links import DELAYED_HOST
from tests.bench.driver import Sample
from tests.bench.jobs.runner import find_program
from tests.bench.peers import Target
from tests.bench.plan import COMMANDS
from tests.bench.processes import PeerError, cpu_seconds
from tests.bench.runs import Bench
from tests.bench.sharding import JOB_CLIENTS, SHARDS, Case, alternate, format_spread, markdown, ratios
from tests.bench.wire import HOST, ServerError, ask, fill_keys, log_entries
from tests.support.cluster import POLL_S

SCRIPT_KEYS = 1000
SETTLE_S = 3.5
WARM_UP_S = 0.3
TRANSFER_S = 10.0
SINGLE_KEY_CLIENTS = 16  # per node
PIPELINES = (1, 32)  # with small batches, the leaders' work is a small part of the nodes' CPU time
SHORT_DELAYS = Tunables(
    placement_sample_every_s=0.5, placement_lasting_s=0.5, placement_backoff_s=0.5, placement_tenure_min_s=0.5
)
LONG_BACKOFF = Tunables(placement_backoff_s=120.0)  # leadership stays where FAILOVER has moved it
ONE_SHARD, APART, DEFAULT = "One shard", "Leaders apart", "Default placement"

Run = Callable[[float], Sample]
"""Runs a workload for a number of seconds."""

# As in BullMQ, the keys of a queue are declared, and those of a job are derived from its ID.
_QUEUE_KEYS = ("id", "meta", "wait", "active", "done", "events")
_QUEUE_PRELUDE = f"local {', '.join(_QUEUE_KEYS)} = unpack(KEYS)"
SCRIPTS = {
    "add": f"""{_QUEUE_PRELUDE}
        local job = id .. ':' .. redis.call('INCR', id)
        redis.call('HGET', meta, 'paused')
        assert(redis.call('EXISTS', job) == 0)
        redis.call('HSET', job, 'data', ARGV[1], 'attempts', 0)
        redis.call('XADD', events, 'MAXLEN', '~', 1000, '*', 'added', job)
        redis.call('LLEN', active)
        return redis.call('LPUSH', wait, job)""",
    "finish": f"""{_QUEUE_PRELUDE}
        redis.call('HGET', meta, 'paused')
        local job = redis.call('LMOVE', wait, active, 'RIGHT', 'LEFT')
        redis.call('SET', job .. ':lock', 'worker', 'PX', 30000)
        redis.call('HINCRBY', job, 'attempts', 1)
        redis.call('XADD', events, '*', 'active', job)
        assert(#redis.call('HGETALL', job) == 4)
        assert(redis.call('DEL', job .. ':lock') == 1)
        assert(redis.call('LREM', active, -1, job) == 1)
        redis.call('HSET', job, 'result', 'ok')
        redis.call('XADD', events, '*', 'completed', job)
        if redis.call('LPUSH', done, job) > 100 then redis.call('DEL', redis.call('RPOP', done)) end
        return 1""",
    "read": f"""local bytes = 0
        for n = 0, {SCRIPT_KEYS - 1} do bytes = bytes + #redis.call('GET', string.format('key:%012d', n)) end
        return bytes""",
}


def _evalsha(script: str, *keys: str) -> str:
    digest = sha1(SCRIPTS[script].encode(), usedforsecurity=False).hexdigest()
    return " ".join(["EVALSHA", digest, str(len(keys)), *keys])


def _job(prefix: str) -> str:
    keys = [f"{prefix}:{key}" for key in _QUEUE_KEYS]
    return f"{_evalsha('add', *keys)} %v ; {_evalsha('finish', *keys)}"


@dataclass(frozen=True)
class Workload:
    """`command` is an operation of the load generator, or empty for BullMQ. Each of `clients` gives one row.

    Attributes:
        is_shared: the clients of `command` share one connection. Its only placeholder is then `%v`.
        prefix: that of BullMQ's keys.
        has_backlog: BullMQ's worker takes jobs that were queued before the run.
    """

    title: str
    command: str
    clients: tuple[int, ...] = (1, 16)
    is_shared: bool = False
    prefix: str = "bull"
    has_backlog: bool = False


WORKLOADS = {
    "bullmq": Workload("BullMQ, jobs", "", (JOB_CLIENTS,)),
    "bullmq-tagged": Workload("BullMQ with a hash tag, jobs", "", (JOB_CLIENTS,), prefix="{bull}"),
    "bullmq-backlog": Workload("BullMQ, a backlog", "", (10,), has_backlog=True),
    "bullmq-backlog-tagged": Workload(
        "BullMQ with a hash tag, a backlog", "", (10,), prefix="{bull}", has_backlog=True
    ),
    "queue": Workload("A job in two scripts", _job("queue")),
    "shared": Workload("A job in two scripts, on one connection", _job("queue"), (16,), is_shared=True),
    "shared-tagged": Workload(
        "A job in two scripts with a hash tag, on one connection", _job("{queue}"), (16,), is_shared=True
    ),
    "script": Workload(f"A script that reads {SCRIPT_KEYS:,} keys", _evalsha("read"), (1,)),
    "multi": Workload(
        "`MULTI` of six commands",
        "MULTI ; SADD queues mail ; HSET job:%c data %v ; EXPIRE job:%c 500 ; RPUSH mail job:%c ; LTRIM mail -1000 -1"
        " ; DEL result:%k ; EXEC",
    ),
    "watch": Workload(
        "`WATCH`, two reads and `MULTI`",
        "WATCH inode:%c dir:%c ; GET inode:%c ; HGET dir:%c file ; MULTI ; HSET dir:%c file %v ; SET inode:%c %v"
        " ; INCR inodes ; EXEC",
    ),
}
PARTS = (*WORKLOADS, "single-key")


def _are_together(target: Target) -> bool:
    """Whether one node leads all shards. Waits for a transfer in progress. Raises PeerError."""
    ports, deadline = [target.port + node for node in range(peers.NODES)], time.monotonic() + TRANSFER_S
    while time.monotonic() < deadline:
        with suppress(ServerError):
            return len(set(peers.find_leaders(ports, SHARDS).values())) == 1
        time.sleep(POLL_S)
    raise PeerError(f"a shard had no leader for {TRANSFER_S:.0f} s")


def _entries(samples: list[Sample]) -> str:
    return f"{sum(each.log_entries for each in samples) / sum(each.commands for each in samples):.2f}"


def _rate(samples: list[Sample]) -> str:
    rate = median(sample.rps for sample in samples)
    return f"{rate:,.0f}" if rate >= 10 else f"{rate:.1f}"


@dataclass(frozen=True)
class ShardLinksBench:
    """Measures the version of respkv in `code`. `tools` is the directory of the job queue libraries.

    Attributes:
        problems: the reasons why figures are unreliable, such as error replies.
    """

    bench: Bench
    rounds: int
    delay_ms: float
    code: Path
    tools: Path
    problems: set[str] = field(default_factory=set)

    def tables(self, parts: list[str]) -> Iterator[str]:
        """Measures `parts`, and yields each table when it is complete. Raises PeerError, ServerError or DriverError."""
        if any(part.startswith("bullmq") for part in parts):
            find_program("bullmq", self.tools)  # fails before any server has started
        with self._started(SHARDS, **peers.FIXED_LEADERS) as apart:
            if workloads := [WORKLOADS[part] for part in parts if part in WORKLOADS]:
                yield self._workloads(workloads, apart)
            if "single-key" in parts:
                yield self._single_key(apart)
            self.problems.update(f"{APART}: {problem}" for problem in apart.problems())

    @contextmanager
    def _started(self, shards: int, tunables: Tunables = DEFAULT_TUNABLES, **options: str) -> Iterator[Target]:
        self.bench.progress("starting servers")
        start = partial(peers.start_respkv_cluster, delay_ms=self.delay_ms, tunables=tunables, **options)
        with (
            TemporaryDirectory(dir=self.bench.directory.parent) as directory,
            start(Path(directory), shards, "always", self.code) as target,
        ):
            for script in SCRIPTS.values():
                ask(target.port, "SCRIPT", "LOAD", script)
            fill_keys(target.port, range(SCRIPT_KEYS), self.bench.load.value_bytes)
            yield target

    # -- one shard and three

    def _workloads(self, workloads: list[Workload], apart: Target) -> str:
        with (
            self._started(1, **peers.FIXED_LEADERS) as unsharded,
            self._started(SHARDS, SHORT_DELAYS, **peers.FIXED_LEADERS | {"CLUSTER_FOLLOW_CLIENTS": "yes"}) as default,
        ):
            targets = {ONE_SHARD: unsharded, APART: apart, DEFAULT: default}
            rows = [self._row(targets, workload, clients) for workload in workloads for clients in workload.clients]
            self.problems.update(f"{ONE_SHARD}: {problem}" for problem in unsharded.problems())
        title = f"Operations per second on {self.delay_ms:g} ms links, and one shard's rate divided by that of three"
        columns = [*targets, "Log entries per operation, in that order", "Runs that ended with the leaders together"]
        return markdown(title, ["Workload", "Clients", *columns], rows)

    def _row(self, targets: Mapping[str, Target], workload: Workload, clients: int) -> list[str]:
        together: list[bool] = []

        def run_when_settled(run: Run) -> Sample:
            deadline = time.monotonic() + SETTLE_S
            while True:
                if (settling := run(WARM_UP_S)).errors:  # a transfer must fail no client
                    self.problems.add(f"{DEFAULT}: {settling.first_error}")
                if _are_together(targets[DEFAULT]) or time.monotonic() > deadline:
                    break
            sample = run(self.bench.load.seconds)
            together.append(_are_together(targets[DEFAULT]))
            return sample

        with ExitStack() as programs:
            runs = {name: self._runner(programs, target, workload, clients) for name, target in targets.items()}
            cases: dict[str, Case] = {name: partial(run, self.bench.load.seconds) for name, run in runs.items()}
            cases[DEFAULT] = partial(run_when_settled, runs[DEFAULT])
            samples = alternate(self.bench, cases, self.rounds, self.problems)
        cells = [
            f"{_rate(samples[name])} ({median(ratios(samples[ONE_SHARD], samples[name], 'rps')):.1f})"
            for name in (APART, DEFAULT)
        ]
        cells.append(" / ".join(_entries(samples[name]) for name in targets))
        return [workload.title, str(clients), _rate(samples[ONE_SHARD]), *cells, f"{sum(together)} of {len(together)}"]

    def _runner(self, programs: ExitStack, target: Target, workload: Workload, clients: int) -> Run:
        """Returns a function that runs `workload`, after warming it up. `programs` ends BullMQ."""
        run: Run = partial(self._run_command, target, workload.command, clients)
        if workload.is_shared:
            command = workload.command.replace("%v", "v" * self.bench.load.value_bytes)
            run = partial(shared_connection.run, target.port, [step.split() for step in command.split(" ; ")], clients)
        elif not workload.command:
            program = find_program("bullmq", self.tools)
            program = replace(program, variables=program.variables | {"BULLMQ_PREFIX": workload.prefix})
            log = self.bench.directory.with_name(f"bullmq-{target.port}.log")
            queue = programs.enter_context(program.started(target.port, clients, log))
            run = partial(queue.run, servers=target.processes)

        def run_and_count(seconds: float) -> Sample:
            if workload.has_backlog:
                queue.fill()
            before = log_entries(target.port)
            return replace(run(seconds), log_entries=log_entries(target.port) - before)

        run_and_count(WARM_UP_S)
        return run_and_count

    def _run_command(self, target: Target, command: str, clients: int, seconds: float) -> Sample:
        load = replace(self.bench.load, command=command, connections=clients, seconds=seconds)
        sample = self.bench.driver.run(target.port, load)
        return replace(sample, rps=sample.commands / sample.elapsed_s)  # an operation may take as long as the run

    # -- leaders apart and together

    def _single_key(self, apart: Target) -> str:
        with self._started(SHARDS, LONG_BACKOFF, **peers.FIXED_LEADERS) as together:
            self._move_leaders_to_first_node(together)
            rows = [self._single_key_row(apart, together, pipeline) for pipeline in PIPELINES]
            if not _are_together(together):
                self.problems.add("the leaders did not stay together under the single-key load")
        columns = ["Apart, ops/s", "Together, ops/s", "Ratio (quartiles)"]
        columns += ["Apart, capacity", "Together, capacity", "Ratio (quartiles)"]
        title = f"The leaders of three shards, with {SINGLE_KEY_CLIENTS} clients on each node"
        return markdown(title, ["Command", "Pipeline", *columns], rows)

    def _single_key_row(self, apart: Target, together: Target, pipeline: int) -> list[str]:
        targets = {"apart": apart, "together": together}
        cases = {name: partial(self._load_all_nodes, target, pipeline) for name, target in targets.items()}
        samples = alternate(self.bench, cases, self.rounds, self.problems)
        ours, theirs = samples["together"], samples["apart"]
        row = ["`INCR`", str(pipeline), _rate(theirs), _rate(ours), format_spread(ratios(ours, theirs, "rps"))]
        row += [f"{1e6 / median(sample.server_cpu_us for sample in own):,.0f}" for own in (theirs, ours)]
        return [*row, format_spread(ratios(theirs, ours, "server_cpu_us"))]

    def _move_leaders_to_first_node(self, target: Target) -> None:
        for port in set(target.leader_ports) - {target.port}:
            ask(port, "FAILOVER", "TO", DELAYED_HOST if self.delay_ms else HOST, str(target.port))
        deadline = time.monotonic() + TRANSFER_S
        while not _are_together(target):
            if time.monotonic() > deadline:
                raise PeerError(f"FAILOVER did not move the leaders to n1 within {TRANSFER_S:.0f} s")
            time.sleep(POLL_S)

    def _load_all_nodes(self, target: Target, pipeline: int) -> Sample:
        """Returns the total rate, and as `server_cpu_us` the busiest node's CPU time per command."""

        def send(node: int) -> Sample:
            load = replace(self.bench.load, command=COMMANDS["incr"], connections=SINGLE_KEY_CLIENTS, seed=node + 1)
            return self.bench.driver.run(target.port + node, replace(load, pipeline=pipeline))

        before = [cpu_seconds([pid]) for pid in target.processes]
        with ThreadPoolExecutor(peers.NODES) as pool:
            samples = list(pool.map(send, range(peers.NODES)))
        busiest_s = max(cpu_seconds([pid]) - start for pid, start in zip(target.processes, before, strict=True))
        cpu_us = busiest_s / sum(sample.commands for sample in samples) * 1e6
        worst = max(samples, key=lambda sample: sample.errors)
        return replace(worst, rps=sum(sample.rps for sample in samples), server_cpu_us=cpu_us)
