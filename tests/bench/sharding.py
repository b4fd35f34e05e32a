"""The sharding benchmark: what commands cost within one shard and across shards.

Each part yields a Markdown table. Its cases run in short alternating rounds, and a ratio is the median of the ratios
within each round. Leaders stay on their preferred nodes, so node n1 leads shard 0, n2 shard 1 and n3 shard 2.
"""

import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count
from pathlib import Path
from statistics import median, quantiles
from tempfile import TemporaryDirectory
from typing import Any

import redis

from tests.bench import peers
from tests.bench.driver import GRACE_S, Sample
from tests.bench.jobs.runner import find_program
from tests.bench.peers import Target
from tests.bench.plan import COMMANDS
from tests.bench.runs import Bench, load_scripts
from tests.bench.wire import HOST, ServerError, ask, fill_keys

PARTS = ("single", "crossing", "jobs", "interference")
SHARDS = 3
CROSS_SHARD_SHARE = 0.05
JOB_CLIENTS = 20
JOB_DURATION_FACTOR = 6  # a job takes many round trips, so its runs are longer and fewer
JOB_ROUNDS_MAX = 3

_SINGLE_SHARD = {
    "`SET`": COMMANDS["set"],
    "`GET`": COMMANDS["get"],
    "`INCR`": COMMANDS["incr"],
    "`MULTI` with a hash tag": "MULTI ; INCR {%c}a ; INCR {%c}b ; EXEC",
    "Script with one key": COMMANDS["limit"],
}
_SET = "`SET`, any shard"
_TWO_INCRS = "redis.call('incr', KEYS[1]) return redis.call('incr', ARGV[1])"

Case = Callable[[], Sample]
Samples = dict[Any, list[Sample]]


@dataclass(frozen=True)
class ShardingBench:
    """Runs the parts. `against` is the directory of an earlier version, and `tools` that of the job queue libraries.

    Attributes:
        problems: the reasons why figures are unreliable, such as error replies.
    """

    bench: Bench
    rounds: int
    against: Path | None
    tools: Path
    problems: set[str] = field(default_factory=set)

    def tables(self, parts: Sequence[str]) -> Iterator[str]:
        """Measures `parts`, and yields each table when it is complete. Raises PeerError, ServerError or DriverError."""
        if "single" in parts and self.against is not None:
            yield self._single_shard("one node", peers.start_respkv_single, self.against)
            yield self._single_shard("three nodes", peers.start_respkv_cluster, self.against)
        if set(parts) - {"single"}:
            with self._started(peers.start_respkv_cluster, SHARDS) as sharded:
                if "crossing" in parts:
                    yield self._crossing(sharded)
                if "interference" in parts:
                    yield self._interference(sharded)
                if "jobs" in parts:
                    with self._started(peers.start_respkv_cluster, 1) as unsharded:
                        yield self._jobs(sharded, unsharded)

    @contextmanager
    def _started(self, start: Callable[..., Any], shards: int, code: Path = peers.REPOSITORY) -> Iterator[Target]:
        self.bench.progress("starting servers")
        with (
            TemporaryDirectory(dir=self.bench.directory.parent) as directory,
            start(Path(directory), shards, "always", code, CLUSTER_FOLLOW_CLIENTS="no") as target,
        ):
            load_scripts(target.port)
            fill_keys(target.port, range(self.bench.load.keyspace), self.bench.load.value_bytes)
            yield target
            self.problems.update(target.problems())

    def _case(self, target: Target, command: str, **changes: Any) -> Case:
        seeds = count(1)
        return lambda: self.bench.run(target, replace(self.bench.load, command=command, seed=next(seeds), **changes))

    def _alternate(self, cases: Mapping[Any, Case], rounds: int) -> Samples:
        return alternate(self.bench, cases, rounds, self.problems)

    # -- the parts

    def _single_shard(self, nodes: str, start: Callable[..., Any], against: Path) -> str:
        with self._started(start, SHARDS) as current, self._started(start, SHARDS, against) as earlier:
            cases = {
                (title, version): self._case(target, command)
                for title, command in _SINGLE_SHARD.items()
                for version, target in (("current", current), ("earlier", earlier))
            }
            samples = self._alternate(cases, 2 * self.rounds)  # the differences are close to the noise
        rows = []
        for title in _SINGLE_SHARD:
            ours, theirs = samples[title, "current"], samples[title, "earlier"]
            cpu, rps = ratios(ours, theirs, "server_cpu_us"), ratios(ours, theirs, "rps")
            cpu_us = f"{_median(ours, 'server_cpu_us'):.1f}"
            rows.append([title, cpu_us, format_spread(cpu), _rate(ours), format_spread(rps)])
        columns = ["Command", "CPU us", "Ratio (quartiles)", "ops/s", "Ratio (quartiles)"]
        return markdown(f"Single-shard commands on {nodes} with three shards, relative to {against}", columns, rows)

    def _crossing(self, target: Target) -> str:
        tags = hash_tags(target.port)
        commands = _crossing_commands(target.port, tags)
        nodes = {"n1": target, "n2": replace(target, port=target.port + 1)}
        cases: dict[Any, Case] = {}
        for name, node in nodes.items():
            cases |= {(title, name): self._case(node, command, connections=1) for title, command in commands.items()}
            for title, own in (("shard 1", tags[1:2] * 2), ("shards 1 and 2", tags[1:])):
                run = partial(_redis_py_pipelines, node.port, own, self.bench.load.seconds)
                cases[f"redis-py pipeline of two `SET`s, {title}", name] = run
        cases |= {(title, "loaded"): self._case(target, command) for title, command in commands.items()}
        samples, rows = self._alternate(cases, self.rounds), []
        for title in dict.fromkeys(title for title, _ in cases):
            to_set = {name: median(ratios(samples[title, name], samples[_SET, name], "p50_ms")) for name in nodes}
            latencies = [f"{_median(samples[title, name], 'p50_ms'):.2f} ({to_set[name]:.1f})" for name in nodes]
            rows.append([title, *latencies, _rate(samples[title, "loaded"]) if title in commands else ""])
        columns = ["Command", *(f"One client at {name}, p50 ms (ratio to `SET`)" for name in nodes)]
        columns += [f"{self.bench.load.connections} clients at n1, ops/s"]
        return markdown(f"Three nodes; leaders: {target.facts['leaders']}", columns, rows)

    def _interference(self, target: Target) -> str:
        _, one, two = hash_tags(target.port)
        others = {"Single-shard `MSET`": _mset(one, one), "Cross-shard `MSET`": _mset(one, two)}
        rows = []
        for title in ("`SET`", "`GET`"):
            alone = self._case(target, _SINGLE_SHARD[title], seconds=2 * self.bench.load.seconds)
            rate = median(alone().rps for _ in range(3)) * CROSS_SHARD_SHARE / (1 - CROSS_SHARD_SHARE)
            background: dict[str, list[Sample]] = {name: [] for name in others}
            cases = {
                name: partial(self._beside, alone, target, others[name], rate, background[name]) for name in others
            }
            samples = self._alternate({"None": alone, **cases}, self.rounds)
            for name, own in samples.items():
                latencies = [f"{_median(own, figure):.2f}" for figure in ("p50_ms", "p99_ms")]
                other_rps = _median(background[name], "rps") if name in background else 0
                share = f"{other_rps / (other_rps + _median(own, 'rps')):.1%}"
                rows.append(
                    [title, name, share, *latencies, _rate(own), format_spread(ratios(own, samples["None"], "rps"))]
                )
        columns = ["Command", "Other traffic", "Its share", "p50 ms", "p99 ms", "ops/s", "Ratio (quartiles)"]
        return markdown(f"Other traffic at {CROSS_SHARD_SHARE:.0%} of the undisturbed throughput", columns, rows)

    def _beside(self, case: Case, target: Target, command: str, rate: float, background: list[Sample]) -> Sample:
        """Runs `case` while other clients send `command` at `rate` per second. Adds their sample to `background`."""
        load = replace(self.bench.load, command=command, rate=rate, seconds=GRACE_S)
        with self.bench.driver.running(target.port, load) as finished:
            sample = case()
        background += finished
        self.problems.update(f"{command}: {each.first_error}" for each in finished if each.errors)
        return sample

    def _jobs(self, sharded: Target, unsharded: Target) -> str:
        rows = []
        for title, library in (("Celery", "celery"), ("RQ", "rq"), ("BullMQ", "bullmq")):
            setups: dict[str, tuple[Target, dict[str, str]]] = {"one shard": (unsharded, {}), title: (sharded, {})}
            if library == "bullmq":
                setups["BullMQ with a hash tag"] = sharded, {"BULLMQ_PREFIX": "{bull}"}
            samples = self._run_queues(library, setups)
            baseline = samples.pop("one shard")
            for name, own in samples.items():
                rows.append([name, _rate(baseline), _rate(own), format_spread(ratios(own, baseline, "rps"))])
        columns = ["Library", "One shard", "Three shards", "Ratio (quartiles)"]
        return markdown(f"Jobs per second on three nodes, with {JOB_CLIENTS} clients", columns, rows)

    def _run_queues(self, library: str, setups: Mapping[str, tuple[Target, dict[str, str]]]) -> Samples:
        """Runs a library against each target, with the given environment variables."""
        program, seconds = find_program(library, self.tools), self.bench.load.seconds * JOB_DURATION_FACTOR
        cases: dict[str, Case] = {}
        with ExitStack() as programs:
            for name, (target, variables) in setups.items():
                self.bench.progress(f"starting {library}: {name}")
                configured = replace(program, variables=program.variables | variables)
                log = self.bench.directory.with_name(f"{library}-{len(cases)}.log")
                queue = programs.enter_context(configured.started(target.port, JOB_CLIENTS, log))
                cases[name] = partial(queue.run, seconds, target.processes)
                cases[name]()  # starts the workers and warms up Node's JIT compiler
            return self._alternate(cases, min(self.rounds, JOB_ROUNDS_MAX))


def alternate(bench: Bench, cases: Mapping[Any, Case], rounds: int, problems: set[str]) -> Samples:
    """Runs each case once per round, in reverse order in every second round. Adds error replies to `problems`."""
    samples: Samples = {name: [] for name in cases}
    for number in range(1, rounds + 1):
        for name in list(cases)[:: 1 if number % 2 else -1]:
            bench.progress(f"round {number}: {name}")
            sample = cases[name]()
            samples[name].append(sample)
            if sample.errors:
                problems.add(f"{name}: {sample.first_error}")
    return samples


def choose_parts(only: str, against: Path | None) -> list[str]:
    """Parses comma-separated names of parts. An empty text selects all that can run. Raises ValueError."""
    names = [name.strip() for name in only.split(",") if name.strip()]
    if unknown := set(names) - set(PARTS):
        raise ValueError(f"no such part: {', '.join(sorted(unknown))}; choose from {', '.join(PARTS)}")
    if against is None and "single" in names:
        raise ValueError("the part `single` compares two versions; give the other one's directory with --against")
    if against is not None and not (against / "respkv/__main__.py").is_file():
        raise ValueError(f"--against {against}: this directory has no respkv/__main__.py")
    return names or [name for name in PARTS if against is not None or name != "single"]


# -- workloads


def hash_tags(port: int) -> list[str]:
    """Returns one hash tag, with its braces, for each shard."""
    shards: Any = ask(port, "CLUSTER", "SHARDS")
    tags = []
    for shard in shards:
        bounds = dict(zip(shard[::2], shard[1::2], strict=True))["slots"]
        slots = {slot for first, last in zip(bounds[::2], bounds[1::2], strict=True) for slot in range(first, last + 1)}
        tags.append(next(f"{{{n}}}" for n in count() if ask(port, "CLUSTER", "KEYSLOT", str(n)) in slots))
    return tags


def _mset(*tags: str) -> str:
    return " ".join(["MSET", *(f"{tag}%k %v" for tag in tags)])


def _crossing_commands(port: int, tags: Sequence[str]) -> dict[str, str]:
    """Loads the keys and scripts that the commands need, and returns the commands by title."""
    zero, one, two = tags
    for tag in tags:
        ask(port, "SET", f"{tag}read", "x" * 64)
    # A node remembers which scripts need several shards, so each case has a script of its own.
    local, spanning = (ask(port, "SCRIPT", "LOAD", f"{_TWO_INCRS} -- {name}") for name in ("local", "spanning"))
    return {
        _SET: COMMANDS["set"],
        "`MSET`, shard 1": _mset(one, one),
        "`MSET`, shards 0 and 1": _mset(zero, one),
        "`MSET`, shards 1 and 2": _mset(one, two),
        "`MGET`, shard 1": f"MGET {one}read {one}read",
        "`MGET`, shards 1 and 2": f"MGET {one}read {two}read",
        "Script on shard 1, undeclared key on shard 1": f"EVALSHA {local} 1 {one}a%k {one}b%k",
        "Script on shard 1, undeclared key on shard 2": f"EVALSHA {spanning} 1 {one}a%k {two}b%k",
    }


@contextmanager
def _as_server_error() -> Iterator[None]:
    try:
        yield
    except redis.RedisError as error:
        raise ServerError(f"redis-py: {error}") from error


def _redis_py_pipelines(port: int, tags: Sequence[str], seconds: float) -> Sample:
    """Sends redis-py's default pipeline, which is a transaction, with one SET per hash tag. Measures its latency."""
    latencies_ms: list[float] = []
    with redis.Redis(HOST, port) as client, _as_server_error():
        client.ping()
        deadline = time.monotonic() + seconds
        while (began := time.monotonic()) < deadline or not latencies_ms:
            pipeline = client.pipeline()
            for number, tag in enumerate(tags):
                pipeline.set(f"{tag}pipeline{number}", "x" * 64)
            pipeline.execute()
            latencies_ms.append((time.monotonic() - began) * 1000)
    latencies_ms.sort()
    total, elapsed_s = len(latencies_ms), sum(latencies_ms) / 1000
    p50_ms, p99_ms = latencies_ms[total // 2], latencies_ms[total * 99 // 100]
    return Sample(total / elapsed_s, p50_ms, p99_ms, latencies_ms[-1], total, elapsed_s, client_cpu=0.0)


# -- tables


def ratios(ours: Sequence[Sample], theirs: Sequence[Sample], figure: str) -> list[float]:
    """Returns the ratio of `figure` in each round."""
    return [getattr(one, figure) / getattr(other, figure) for one, other in zip(ours, theirs, strict=True)]


def _median(samples: Iterable[Sample], figure: str) -> float:
    return float(median(getattr(sample, figure) for sample in samples))


def _rate(samples: Iterable[Sample]) -> str:
    return f"{_median(samples, 'rps'):,.0f}"


def format_spread(values: list[float]) -> str:
    low, middle, high = quantiles(values, method="inclusive") if len(values) > 1 else 3 * values
    return f"{middle:.2f} ({low:.2f} to {high:.2f})"


def markdown(title: str, columns: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = ["| " + " | ".join(row) + " |" for row in (columns, ["---"] * len(columns), *rows)]
    return "\n".join([f"{title}:", "", *lines, ""])
