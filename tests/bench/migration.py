"""The migration benchmark: what moving slots to a new shard and back costs, without load and under load."""

import json
import time
from dataclasses import dataclass, field, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from respkv.keyspace.hash_slot import slot_of
from tests.bench import peers
from tests.bench.driver import Load, Sample
from tests.bench.peers import Target
from tests.bench.plan import COMMANDS
from tests.bench.processes import PeerError
from tests.bench.runs import Bench
from tests.bench.sharding import markdown
from tests.bench.wire import ask, fill_keys

CHANGE_S = 120.0
POLL_S = 0.1


@dataclass(frozen=True)
class MigrationBench:
    """Measures the table. The methods raise PeerError, ServerError or DriverError.

    Attributes:
        problems: the reasons why figures are unreliable, such as error replies.
    """

    bench: Bench
    problems: set[str] = field(default_factory=set)

    def _checked(self, title: str, sample: Sample) -> Sample:
        self.problems.update(f"{title}: {problem}" for problem in sample.problems())
        return sample

    def table(self) -> str:
        """Adds and removes a fourth shard, first without load and then under each load."""
        base, rows = self.bench.load, []
        with (
            TemporaryDirectory(dir=self.bench.directory.parent) as directory,
            peers.start_respkv_cluster(Path(directory), 3, "always", CLUSTER_FOLLOW_CLIENTS="no") as target,
        ):
            self.bench.progress("writing keys")
            fill_keys(target.port, range(base.keyspace), base.value_bytes)
            for shard, title in enumerate(("None", "`SET`", "`GET`"), 3):
                load = None if title == "None" else self._third_of_peak(target, COMMANDS[title.strip("`").lower()])
                for request in ("ADD-SHARD", "REMOVE-SHARD"):
                    self.bench.progress(f"{request}, load: {title}")
                    rows.append([title, f"`{request}`", *self._measure_change(target, load, request, shard)])
        columns = ["Load", "Change", "Seconds", "Keys moved/s", "ops/s", "p99 ms before", "p99 ms during", "Max ms"]
        title = f"A fourth shard on three nodes with {base.keyspace:,} keys, at a third of peak load"
        return markdown(title, columns, rows)

    def _third_of_peak(self, target: Target, command: str) -> Load:
        load = replace(self.bench.load, command=command)
        return replace(load, rate=self._checked(command, self.bench.run(target, load)).rps / 3)

    def _measure_change(self, target: Target, load: Load | None, request: str, shard: int) -> list[str]:
        owners = _owners(target.port)
        if load is None:
            seconds = run_change(target.port, request, shard)
        else:
            before = self._checked(load.command, self.bench.run(target, load))
            with self.bench.driver.running(target.port, replace(load, seconds=CHANGE_S)) as samples:
                seconds = run_change(target.port, request, shard)
        moved_slots = set(owners.get(shard) or _owners(target.port)[shard])
        keys_per_s = (
            sum(slot_of(b"key:%012d" % key) in moved_slots for key in range(self.bench.load.keyspace)) / seconds
        )
        cells = [f"{seconds:.1f}", f"{keys_per_s:,.0f}"]
        if load is None:
            return [*cells, "", "", "", ""]
        during = self._checked(f"{load.command} during {request}", samples[0])
        latencies = [f"{value:.2f}" for value in (before.p99_ms, during.p99_ms, during.max_ms)]
        return [*cells, f"{load.rate:,.0f}", *latencies]


def _status(port: int) -> Any:
    return json.loads(str(ask(port, "CLUSTER", "CHANGE", "STATUS")))


def _owners(port: int) -> dict[int, list[int]]:
    """Returns the slots of each shard."""
    shards: Any = ask(port, "CLUSTER", "SHARDS")
    found = {}
    for member, shard in zip(_status(port)["shards"], shards, strict=True):
        bounds = dict(zip(shard[::2], shard[1::2], strict=True))["slots"]
        ranges = zip(bounds[::2], bounds[1::2], strict=True)
        found[member["id"]] = [slot for first, last in ranges for slot in range(first, last + 1)]
    return found


def run_change(port: int, request: str, shard: int, timeout_s: float = CHANGE_S) -> float:
    """Runs a change and returns its duration in seconds, which includes deleting the moved keys from their source."""
    began = time.monotonic()
    change = json.loads(str(ask(port, "CLUSTER", "CHANGE", request, str(shard))))["change"]
    while ((status := _status(port))["last_change"] or {}).get("id") != change:
        if time.monotonic() - began > timeout_s:
            raise PeerError(f"{request} {shard} did not complete within {timeout_s:.0f} s: {status['change']}")
        time.sleep(POLL_S)
    return time.monotonic() - began
