"""Rehearses the operation of a cluster with many keys.

The rehearsal is a rolling restart, a kill and a node replacement, under steady writes. Its keys and values are
functions of a key's number, and the writer repeats each batch until it is acknowledged. The number of batches is
therefore the whole record of what the cluster must hold, and the harness keeps no keys in memory.
"""

from __future__ import annotations

import itertools
import json
import os
import shutil
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import hiredis

from respkv.admin.client import Address, Client, ClientError
from respkv.admin.overview import gather
from respkv.admin.summary import check
from tests.bench.processes import cpu_seconds, last_line, memory_bytes
from tests.support.cluster import ROOT, NodeProcess, TestCluster, environment, running_cluster

OPTIONS = {"LOG_FORMAT": "json", "ELECTION_TIMEOUT_MS": "2000", "CLUSTER_TIMEOUT_MS": "20000"}  # for a busy machine
STEP_S = 4 * 3600.0  # the limit of each wait
REPLY_S = 120.0
POLL_S = 0.25
REPORT_S = 60.0
DOWN_S = 10.0  # of the killed node
TTL_S = 7 * 86_400
LOADED_VALUE = b"v" * 32
LOAD_BATCH_KEYS = 1000
BATCHES_PER_S = 10
SAMPLE_KEYS = 10_000
READ_BATCH_KEYS = 500
MIB = 1 << 20


class RehearsalError(Exception):
    """A step failed, or the cluster does not hold what it should."""


@dataclass(frozen=True)
class Workload:
    """`keys` are loaded first. Then `rate` keys a second get values of `value_bytes`; half of these keys are new."""

    keys: int
    rate: int
    value_bytes: int

    @property
    def new_keys_per_batch(self) -> int:
        return max(1, self.rate // BATCHES_PER_S // 2)

    def numbers(self, first_batch: int, end_batch: int) -> Iterator[int]:
        """Returns the numbers of the keys that these batches overwrite and add. No key is in two batches."""
        first, end = first_batch * self.new_keys_per_batch, end_batch * self.new_keys_per_batch
        return itertools.chain(range(first, min(end, self.keys)), range(self.keys + first, self.keys + end))

    def value(self, number: int) -> bytes:
        return (b"%d" % number).ljust(self.value_bytes, b"w")


def key(number: int) -> bytes:
    """Returns a key of 40 bytes. The odd factor maps different numbers to different keys."""
    return b"session:%032x" % (number * 0x9E3779B97F4A7C15F39CC0605CEDC835 % (1 << 128))


def _say(text: str) -> None:
    print(f"{time.strftime('%H:%M:%S')} {text}", flush=True)


class Connection:
    """Writes through any running node, and moves on to the next after an error."""

    def __init__(self, cluster: TestCluster) -> None:
        self.retries = 0
        self.is_abandoned = False
        self._cluster = cluster
        self._client: Client | None = None

    def store(self, pairs: Iterable[tuple[bytes, bytes]]) -> None:
        """Sets keys with a TTL, and returns once that is acknowledged."""
        words = list(itertools.chain.from_iterable(pairs))
        command = ("MSETEX", str(len(words) // 2), *words, "EX", str(TTL_S))
        deadline = time.monotonic() + STEP_S
        while True:
            try:
                if self._client is None:
                    node = self._cluster.nodes[self.retries % len(self._cluster.nodes)]
                    self._client = Client(Address(node.host, node.port), REPLY_S)
                self._client.call(*command)
            except ClientError as error:
                problem = str(error)
            else:
                return
            self.close()
            self.retries += 1
            if self.is_abandoned or time.monotonic() > deadline:
                raise RehearsalError(f"a write was not acknowledged: {problem}")
            if self.retries % len(self._cluster.nodes) == 0:
                time.sleep(0.05)

    def close(self) -> None:
        if self._client is not None:
            self._client.close()
        self._client = None


class Writer:
    """Writes one batch after the other in a thread. `batches` counts those that were acknowledged."""

    def __init__(self, cluster: TestCluster, workload: Workload) -> None:
        self.batches = 0
        self.longest_stall_s = 0.0
        self._recent_stall_s = 0.0
        self._workload = workload
        self._connection = Connection(cluster)
        self._is_done = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    @contextmanager
    def running(self) -> Iterator[None]:
        self._thread.start()
        try:
            yield
            self.take_stall_s()  # fails if the thread has ended
        except BaseException:
            self._connection.is_abandoned = True
            raise
        finally:
            self._is_done.set()
        self._thread.join()
        self._connection.close()

    def _run(self) -> None:
        workload, took_s = self._workload, 0.0
        while not self._is_done.wait(max(0.0, 1 / BATCHES_PER_S - took_s)):
            began_at = time.monotonic()
            numbers = workload.numbers(self.batches, self.batches + 1)
            self._connection.store((key(number), workload.value(number)) for number in numbers)
            took_s = time.monotonic() - began_at
            self._recent_stall_s = max(self._recent_stall_s, took_s)
            self.longest_stall_s = max(self.longest_stall_s, took_s)
            self.batches += 1

    def take_stall_s(self) -> float:
        """Waits for the batch in flight, and returns the longest wait for an acknowledgement since the last call."""
        batches = self.batches
        while self.batches == batches:
            if not self._thread.is_alive():
                raise RehearsalError("the writer has failed")
            time.sleep(0.02)
        stall_s, self._recent_stall_s = self._recent_stall_s, 0.0
        return stall_s


def _events(node: NodeProcess, offset: int = 0) -> Iterator[dict[str, Any]]:
    with node.log_file.open("rb") as log:
        log.seek(offset)
        yield from (json.loads(line) for line in log if line.startswith(b"{") and line.endswith(b"}\n"))


def _disk_bytes(node: NodeProcess) -> int:
    """Returns the space that a node uses, including its open files that have no name."""
    blocks = {}
    for path in (*node.directory.rglob("*"), *Path(f"/proc/{node.pid}/fd").iterdir()):
        with suppress(OSError):  # it was deleted or closed meanwhile
            if path.is_file():
                found = path.stat()
                blocks[found.st_dev, found.st_ino] = found.st_blocks
    return 512 * sum(blocks.values())


def _total(node: NodeProcess, field: str) -> int:
    return sum(int(values[field]) for values in node.shards().values())


class Rehearsal:
    """The steps of the rehearsal on a running, empty cluster. Each may raise RehearsalError."""

    def __init__(self, cluster: TestCluster, workload: Workload) -> None:
        self.writer = Writer(cluster, workload)
        self._cluster = cluster
        self._workload = workload
        self._members = list(cluster.nodes)  # those that must be running
        self._empty_bytes = min(memory_bytes(node.pid, "VmRSS") for node in cluster.nodes)

    # -- steps

    def load(self) -> None:
        keys, connection, pids = self._workload.keys, Connection(self._cluster), [node.pid for node in self._members]
        began_at = said_at = time.monotonic()
        cpu_before_s = cpu_seconds(pids)
        for first in range(0, keys, LOAD_BATCH_KEYS):
            connection.store((key(number), LOADED_VALUE) for number in range(first, min(keys, first + LOAD_BATCH_KEYS)))
            if time.monotonic() > said_at + REPORT_S:
                said_at = time.monotonic()
                _say(f"loaded {first:,} keys")
        connection.close()
        cpu_s = cpu_seconds(pids) - cpu_before_s
        _say(f"loaded {keys:,} keys in {time.monotonic() - began_at:.0f} s, with {cpu_s:.0f} s of the nodes' CPU")
        self._wait_until_healthy(self._members[0])
        self._report_sizes()

    def restart_all(self) -> None:
        for node in list(self._members):
            began_at = time.monotonic()
            self._members.remove(node)
            if status := node.stop(STEP_S):
                raise RehearsalError(f"{node.name} stopped with status {status}: {last_line(node.log_file)}")
            _say(f"{node.name} stopped in {time.monotonic() - began_at:.1f} s")
            self._start(node)
        self._report_sizes()

    def kill_leader(self) -> None:
        node = self._cluster.leader(0)
        self._kill(node)
        time.sleep(DOWN_S)
        self._start(node)
        self._report_sizes()

    def replace_node(self) -> None:
        """Replaces a node that is dead, so that the machine never holds four copies of the keys in memory."""
        old = self._cluster["n2"]
        self._kill(old)
        for directory in old.directory.glob("shard-*"):
            shutil.rmtree(directory)
        new = self._cluster.join("n4")
        self._members.append(new)
        began_at = time.monotonic()
        done = self._respkv(self._members[0], "node", "replace", old.name, new.name, "--yes")
        if done.returncode:
            raise RehearsalError(f"`respkv node replace` failed: {done.stdout[-1000:]}{done.stderr}")
        self._wait_until_healthy(new)
        _say(
            f"{new.name} replaced {old.name} in {time.monotonic() - began_at:.0f} s, {self._source(new, 0)}, with"
            f" {cpu_seconds([new.pid]):.1f} s of its CPU; longest write {self.writer.take_stall_s():.2f} s"
        )
        self._report_sizes()

    def verify(self, *, compares_checksums: bool) -> None:
        """Reads every acknowledged write and a sample of the loaded keys from each replica, and counts the keys."""
        workload, batches = self._workload, self.writer.batches
        added = batches * workload.new_keys_per_batch
        untouched = range(added, workload.keys, max(1, workload.keys // SAMPLE_KEYS))
        self._wait_until_healthy(self._members[0])
        if (count := self._members[0].call("DBSIZE")) != workload.keys + added:
            raise RehearsalError(f"the cluster has {count:,} keys instead of {workload.keys + added:,}")
        counts = {node.name: _total(node, "keys") for node in self._members}  # these include internal keys
        if len(set(counts.values())) != 1:
            raise RehearsalError(f"the replicas have different numbers of keys: {counts}")
        for node in self._members:
            written = _expect(node, ((number, workload.value(number)) for number in workload.numbers(0, batches)))
            sampled = _expect(node, ((number, LOADED_VALUE) for number in untouched))
            _say(f"{node.name} has {count:,} keys, all {written:,} acknowledged writes and {sampled:,} sampled keys")
        if compares_checksums:
            done = self._respkv(self._members[0], "verify")
            _say(done.stdout.strip())
            if done.returncode:
                raise RehearsalError(f"`respkv verify` failed: {done.stderr}")

    # -- helpers

    def _kill(self, node: NodeProcess) -> None:
        self._members.remove(node)
        node.kill()
        _say(f"{node.name} killed")

    def _start(self, node: NodeProcess) -> None:
        offset, began_at = node.log_file.stat().st_size, time.monotonic()
        node.start()
        self._members.append(node)
        self._wait(node.answers, lambda: f"{node.name} is loading: {last_line(node.log_file)}", POLL_S)
        loaded_at, cpu_s = time.monotonic(), cpu_seconds([node.pid])
        _say(
            f"{node.name} started in {loaded_at - began_at:.1f} s, with {cpu_s:.1f} s of CPU"
            f" ({1e6 * cpu_s / self._workload.keys:.2f} us per key); {self._memory(node)}"
        )
        healthy_at = self._wait_until_healthy(node)
        _say(
            f"{node.name} caught up in {healthy_at - loaded_at:.1f} s, {self._source(node, offset)};"
            f" longest write {self.writer.take_stall_s():.2f} s"
        )

    @staticmethod
    def _source(node: NodeProcess, log_offset: int) -> str:
        sizes = [each["bytes"] for each in _events(node, log_offset) if each["event"] == "snapshot_receiving"]
        return f"by snapshot ({len(sizes)} begun, {sum(sizes) / MIB:,.0f} MiB)" if sizes else "from the log"

    def _wait_until_healthy(self, node: NodeProcess) -> float:
        """Waits until `respkv status` succeeds, and returns when the cluster became healthy.

        Starting the command takes about a second of CPU time, so its check is polled in this process first.
        """
        problems: list[str] = []

        def is_healthy() -> bool:
            _, summary = check(partial(gather, Address(node.host, node.port)))
            problems[:] = filter(None, (*(each.error or each.not_ready for each in summary.nodes), *summary.warnings))
            return summary.healthy

        while True:
            self._wait(is_healthy, lambda: f"waiting for respkv status: {'; '.join(problems)}", 1.0)
            healthy_at = time.monotonic()
            if (done := self._respkv(node, "status")).returncode == 0:
                return healthy_at
            _say(f"respkv status failed after its check had passed:\n{done.stdout}{done.stderr}")

    def _wait(self, condition: Callable[[], bool], describe: Callable[[], str], poll_s: float) -> None:
        began_at = said_at = time.monotonic()
        while True:
            for node in self._members:
                if not node.running:
                    raise RehearsalError(f"{node.name} has exited: {last_line(node.log_file)}")
            with suppress(ClientError):
                if condition():
                    return
            if time.monotonic() > began_at + STEP_S:
                raise RehearsalError(f"timed out: {describe()}")
            if time.monotonic() > said_at + REPORT_S:
                said_at = time.monotonic()
                _say(describe())
            time.sleep(poll_s)

    @staticmethod
    def _respkv(node: NodeProcess, *words: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "respkv", *words, "--url", f"{node.host}:{node.port}"]
        return subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=STEP_S,
            cwd=ROOT,
            env=environment({}),
        )

    def _memory(self, node: NodeProcess) -> str:
        """Describes a node's memory. The figure per key leaves out an empty node's memory and the Raft log."""
        resident, peak = (memory_bytes(node.pid, field) for field in ("VmRSS", "VmHWM"))
        log_bytes = int(node.info()["mem_replication_backlog"])
        per_key = (resident - self._empty_bytes - log_bytes) / max(1, _total(node, "keys"))
        return (
            f"resident {resident / MIB:,.0f} MiB ({log_bytes / MIB:,.0f} of log, {per_key:.0f} bytes per key),"
            f" peak {peak / MIB:,.0f} MiB"
        )

    def _report_sizes(self) -> None:
        for node in sorted(self._members, key=lambda node: node.name):
            _say(f"  {node.name}: {self._memory(node)}, disk {_disk_bytes(node) / MIB:,.0f} MiB")


def _expect(node: NodeProcess, expected: Iterator[tuple[int, bytes]]) -> int:
    """Compares the values in a node's own replicas, and some TTLs, with `expected`. Returns the number of keys."""
    count = 0
    with Client(Address(node.host, node.cluster_port), REPLY_S) as client:
        client.call("READONLY")
        while part := list(itertools.islice(expected, READ_BATCH_KEYS)):
            commands = [(b"TTL", key(part[0][0])), *((b"GET", key(number)) for number, _ in part)]
            client.send(b"".join(map(hiredis.pack_command, commands)))
            ttl_s, *values = client._read_replies(len(commands))
            for (number, value), found in zip(part, values, strict=True):
                if found != value:
                    raise RehearsalError(f"{node.name} has {found!r:.60} instead of {value!r:.60} in {key(number)!r}")
            if not 0 < ttl_s <= TTL_S:
                raise RehearsalError(f"{node.name} has the TTL {ttl_s} for {key(part[0][0])!r}")
            count += len(part)
    return count


def run(
    directory: Path, logs: Path, workload: Workload, shards: int, options: Mapping[str, str], *, checksums: bool
) -> None:
    """Runs the rehearsal in `directory`, and copies the nodes' logs to `logs`. Raises RehearsalError.

    `options` are the nodes' variables without RESPKV_. With `checksums`, it ends with `respkv verify`.
    """
    # As in an installed package, only the first start compiles the source.
    bytecode = {"PYTHONDONTWRITEBYTECODE": "", "PYTHONPYCACHEPREFIX": str(directory / "bytecode")}
    with (
        patch.dict(os.environ, bytecode),
        running_cluster(directory / "cluster", shards=shards, start=False) as cluster,
    ):
        for each in (cluster, *cluster.nodes):
            each.options = {**OPTIONS, **options}  # instead of the tests' small files
        try:
            cluster.start()
            rehearsal = Rehearsal(cluster, workload)
            rehearsal.load()
            with rehearsal.writer.running():
                for step in (rehearsal.restart_all, rehearsal.kill_leader, rehearsal.replace_node):
                    step()
            rehearsal.verify(compares_checksums=checksums)
            _say(f"nothing was lost; the longest write took {rehearsal.writer.longest_stall_s:.2f} s")
        finally:
            _keep_logs(cluster, logs)


def _keep_logs(cluster: TestCluster, logs: Path) -> None:
    logs.mkdir(parents=True, exist_ok=True)
    for node in (node for node in cluster.nodes if node.log_file.exists()):
        shutil.copy(node.log_file, logs / f"{node.name}.log")
        counts = Counter(each["event"] for each in _events(node) if each["level"] not in ("debug", "info"))
        _say(f"{node.name} warned of: {', '.join(f'{name} ({count})' for name, count in counts.items()) or 'nothing'}")
    _say(f"the logs are in {logs}")
