"""The application benchmark: its workloads and systems, and how they are measured.

One node is compared with redis-server and the floor, and three nodes with replicated Redis and with etcd. The systems
of a comparison run side by side and take the load in alternating rounds.
"""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import partial
from math import ceil
from pathlib import Path

from tests.bench import etcd, peers
from tests.bench.driver import DriverError, Load, Sample
from tests.bench.jobs.runner import RunningProgram, find_program
from tests.bench.peers import Target
from tests.bench.plan import (
    COMMANDS,
    CREATE_USER,
    PROFILES,
    SHAS,
    Cell,
    Row,
    RowGroup,
    prefix_keys,
    profile_row,
    side_by_side,
)
from tests.bench.runs import FILL_PIPELINE, Bench, Results, load_scripts
from tests.bench.wire import ask

# A job is many round trips and fsyncs, so a run needs longer to complete enough of them.
JOB_DURATION_FACTOR = 2
FILL_CONNECTIONS = 4


@dataclass(frozen=True)
class Workload(Cell):
    """A row of the tables. `key` selects it on the command line.

    `fill` creates one key or member of the data set. `is_job` means that `key` names a job queue library, which sends
    the commands. `returns_zero` means that 0 is the normal reply and not a miss. `has_floor` means that the floor
    implements the command. `etcd_call` names its equivalent in `etcd.calls`, if there is one.
    """

    pipeline: int = 1
    key: str = ""
    fill: str = ""
    is_job: bool = False
    returns_zero: bool = False
    has_floor: bool = False
    etcd_call: str = ""

    @property
    def name(self) -> str:
        return self.key


_FILL_STRING = "SET %n %v"
_FILL_COUNTER = "INCR counter:%n"
_FILL_HASH = "HSET user:%n name %r email %r plan %r visits %r last_seen %r"
_FILL_ZSET = "ZADD leaderboard %r %n"

ONE_NODE = (
    Workload("`GET`", COMMANDS["get"], key="get", fill=_FILL_STRING, has_floor=True),
    Workload("`SET ... EX`", COMMANDS["setex"], key="setex", fill=COMMANDS["setex"].replace("%k", "%n")),
    Workload("`HGETALL`", "HGETALL user:%k", key="hgetall", fill=_FILL_HASH),
    Workload("`INCR`", COMMANDS["incr"], key="incr", fill=_FILL_COUNTER, has_floor=True),
    Workload(
        "`INCR`, one client", COMMANDS["incr"], connections=1, key="incr-single", fill=_FILL_COUNTER, has_floor=True
    ),
    Workload("`HSET`", "HSET user:%k last_seen %r", key="hset", fill=_FILL_HASH, returns_zero=True),
    Workload("`XADD`", "XADD events MAXLEN ~ 100000 * user %k data %v", key="xadd"),
    Workload("`ZRANGE` of ten", "ZRANGE leaderboard 0 9 REV WITHSCORES", key="zrange", fill=_FILL_ZSET),
    Workload("Rate-limit script", COMMANDS["limit"], key="limit"),
    Workload("`ZADD` on {keys:,} members", "ZADD leaderboard %r %k", key="zadd", fill=_FILL_ZSET, returns_zero=True),
    Workload("BullMQ jobs", "", key="bullmq", is_job=True),
    Workload("RQ jobs", "", key="rq", is_job=True),
    Workload("Celery jobs", "", key="celery", is_job=True),
)
# Jobs are left out, because the libraries' own CPU time moves their ratios toward 1.
MEAN_WORKLOADS = [workload.name for workload in ONE_NODE if not workload.is_job and workload.connections is None]

THREE_NODES = (
    Workload("`SET`", COMMANDS["set"], key="cluster-put", fill=_FILL_STRING, etcd_call="put"),
    Workload("`GET`", COMMANDS["get"], key="cluster-get", fill=_FILL_STRING, etcd_call="get"),
    Workload(
        "Lock and unlock",
        f"SET %c %v NX PX 30000 ; EVALSHA {SHAS['unlock']} 1 %c %v",
        key="cluster-lock",
        etcd_call="lock",
    ),
)
REPLICATED_WRITES = (THREE_NODES[0], THREE_NODES[2])

# The defaults of the CPU benchmark: with another version, and without.
VERSION_WORKLOADS = ",".join([*MEAN_WORKLOADS, "bullmq"])
PROFILE_WORKLOADS = "get,setex,hgetall,incr,hset,limit"
COMPARED_PROFILES = "user,database,tls,production,tracking"


def choose_workloads(only: str, keys: int) -> list[Workload]:
    """Parses comma-separated workload names; none selects all. `keys` appears in titles. Raises ValueError."""
    known = [replace(each, command=prefix_keys(each.command), fill=prefix_keys(each.fill)) for each in ONE_NODE]
    known += THREE_NODES
    names = {name.strip() for name in only.split(",")} - {""}
    if unknown := names - {workload.name for workload in known}:
        choices = ", ".join(workload.name for workload in known)
        raise ValueError(f"no such workload: {', '.join(sorted(unknown))}; choose from {choices}")
    chosen = [workload for workload in known if not names or workload.name in names]
    return [replace(workload, title=workload.title.format(keys=keys)) for workload in chosen]


def choose_rows(workload: Workload, tools: Path, replica_volumes: Sequence[Path] = ()) -> list[Row]:
    """Returns the systems that run a workload.

    With three nodes, respkv, etcd and Redis with WAITAOF acknowledge a write once two nodes have synced it. WAIT does
    not promise the replica's sync. It is measured too, because WAITAOF can stall for up to a second.
    """
    if workload not in THREE_NODES:
        rows = side_by_side(1, against=None)
        if workload.has_floor:
            rows.append(Row("floor", "floor", peers.start_floor))
        if not workload.is_job:
            rows.append(profile_row("respkv-production", peers.start_respkv_single, "production"))
            rows.append(profile_row("redis-production", peers.start_redis, "production"))
        return rows
    redis = peers.start_redis_with_waitaof
    with_wait = [Row("redis-wait", "Redis, `WAIT 1`", redis, wait_replicas=1)] if workload in REPLICATED_WRITES else []
    rows = [
        Row("respkv", "respkv", partial(peers.start_respkv_cluster, shards=1, appendfsync="always")),
        Row("redis", "Redis, `WAITAOF 1 1`" if with_wait else "Redis", redis, wait_replicas=1, wait_aof=True),
        *with_wait,
        Row("etcd", "etcd", partial(etcd.start_cluster, tools=tools), etcd=True),
    ]
    return [replace(row, start=partial(peers.start_on_volumes, row.start, replica_volumes)) for row in rows]


def choose_cpu_rows(workloads: Sequence[Workload], profiles: str, against: Path | None) -> list[Row]:
    """Returns the baseline, then this version with each of the comma-separated client profiles. Raises ValueError.

    The baseline is the default client, on the version in the directory `against` if that is given.
    """
    names = list(dict.fromkeys(name.strip() for name in profiles.split(",")))
    if unknown := set(names) - PROFILES.keys():
        raise ValueError(f"no such profile: {', '.join(sorted(unknown))}; choose from {', '.join(PROFILES)}")
    if against is not None and not (against / "respkv/__main__.py").is_file():
        raise ValueError(f"--against {against}: this folder has no respkv/__main__.py")
    for workload in workloads:
        if workload in THREE_NODES:
            raise ValueError(f"{workload.name} needs three nodes; choose workloads for one node")
        if workload.is_job and names != ["default"]:
            raise ValueError(f"{workload.name} runs only with the default profile; leave it out with --only")
    start = peers.start_respkv_single
    baseline = Row("baseline", "baseline", partial(start, code=against or peers.REPOSITORY))
    return [baseline, *(profile_row(name, start, name) for name in names)]


@dataclass(frozen=True, kw_only=True)
class ApplicationBench(Bench):
    """Measures `Workload`s. `tools` is the directory into which .ci/bench has installed etcd and the libraries."""

    tools: Path
    replica_volumes: Sequence[Path] = ()  # for the second and third of three nodes
    queues: dict[str, RunningProgram] = field(default_factory=dict)  # of the current workload, by row

    def compare(self, workloads: Sequence[Workload], rounds: int, systems: Sequence[Row] = ()) -> Iterator[Results]:
        """Measures each workload on new servers, so that none is slowed by the merges or expirations of another.

        `systems` replaces the rows of `choose_rows`.
        """
        for workload in workloads:
            rows = systems or choose_rows(workload, self.tools, self.replica_volumes)
            results = Results(rows, [workload], rounds, self.load, self.driver.name)
            try:
                if workload.is_job:
                    find_program(workload.key, self.tools)
            except DriverError as error:
                results.failed.update(row.name for row in rows)
                results.note(str(error))
            self.measure([RowGroup(rows, range(1, rounds + 1))], results)
            yield results

    def prepare(self, results: Results, row: Row, target: Target, cleanup: ExitStack) -> None:
        (workload,) = results.cells
        assert isinstance(workload, Workload)
        if not row.etcd and "EVALSHA" in workload.command:
            load_scripts(target.port)
        if row.profile.setup:
            ask(target.port, *CREATE_USER.split())
        if workload.fill:
            self._load_data(workload, row, target)
        if workload.is_job:
            program, log = find_program(workload.key, self.tools), self.directory / f"{row.name}-jobs.log"
            queue = cleanup.enter_context(program.started(target.port, self.load.connections, log))
            self.queues[row.name], target.facts["library"] = queue, queue.version
            queue.run(self.load.seconds * JOB_DURATION_FACTOR, target.processes)  # warms up Node's JIT compiler

    def sample(self, results: Results, row: Row, cell: Cell, round_number: int, target: Target) -> Sample | None:
        assert isinstance(cell, Workload)
        if cell.is_job:
            return self.queues[row.name].run(self.load.seconds * JOB_DURATION_FACTOR, target.processes)
        if row.etcd:
            if not cell.etcd_call:
                return None
            load = self._etcd_load(cell.etcd_call)
            return self.run(target, replace(load, connections=cell.connections or load.connections, seed=round_number))
        sample = super().sample(results, row, cell, round_number, target)
        return replace(sample, misses=0) if sample is not None and cell.returns_zero else sample

    def _load_data(self, workload: Workload, row: Row, target: Target) -> None:
        load = replace(self.load, command=workload.fill, pipeline=FILL_PIPELINE, requests=self.load.keyspace)
        load = replace(load, setup=row.profile.setup)
        if row.etcd:
            load = replace(self._etcd_load("fill"), requests=ceil(self.load.keyspace / etcd.PUTS_PER_FILL))
        sample = self.driver.run(target.port, replace(load, connections=FILL_CONNECTIONS, seconds=0))
        if sample.errors:
            raise DriverError(f"the data set could not be loaded: {sample.first_error}")

    def _etcd_load(self, call: str) -> Load:
        return replace(self.load, command=etcd.calls(self.load.value_bytes)[call], etcd=True)
