"""Schedules the measurements and computes the ratios.

The rows (systems) of a group are started together, filled with keys and measured in one or more rounds. A round visits
every cell (workload) and, within a cell, every row; only one row is under load at a time. Every second round visits the
rows in reverse, so that drift in machine speed affects all of them equally. Ratios are computed per round, and their
median is reported.
"""

import os
import re
import shlex
import shutil
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from itertools import count
from pathlib import Path
from statistics import median

from tests.bench.driver import Driver, DriverError, Load, Sample
from tests.bench.peers import Target
from tests.bench.plan import SCRIPTS, Cell, Row, RowGroup, in_order
from tests.bench.processes import PeerError, cpu_seconds
from tests.bench.wire import ServerError, ask, fill_keys

# Spacing of single-use keys: pre-existing keys start at this number, and each run's new keys this much higher.
KEYS_OF_RUN = 10_000_000
FILL_PIPELINE = 100


@dataclass
class Results:
    """Samples by row, cell and round, properties found at each start, notes on unreliable samples, and failed rows."""

    rows: Sequence[Row]
    cells: Sequence[Cell]
    rounds: int
    load: Load
    driver: str
    samples: dict[str, dict[Cell, dict[int, Sample]]] = field(default_factory=dict)
    facts: dict[str, dict[int, dict[str, str]]] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
    failed: set[str] = field(default_factory=set)

    def note(self, text: str) -> None:
        if text not in self.notes:
            self.notes.append(text)

    def not_failed(self, rows: Iterable[Row]) -> Iterator[Row]:
        """Lazily yields the rows that have not failed yet."""
        return (row for row in rows if row.name not in self.failed)

    @contextmanager
    def recording_failure(self, row: Row, when: str) -> Iterator[None]:
        """Records a failure inside the block and marks the row as failed."""
        try:
            yield
        except (PeerError, ServerError, DriverError) as error:
            self.failed.add(row.name)
            self.note(f"{row.name}: failed {when}: {error}")

    def values(self, row: str, cell: Cell, figure: str = "rps") -> list[float]:
        """Returns one metric from each round that measured the cell."""
        return [getattr(sample, figure) for sample in self.samples.get(row, {}).get(cell, {}).values()]

    def median(self, row: str, cell: Cell, figure: str = "rps") -> float | None:
        values = self.values(row, cell, figure)
        return float(median(values)) if values else None

    def ratios(self, row: str, peer: str, cell: Cell, figure: str = "rps") -> list[float]:
        """`row` divided by `peer`, for each round that measured both."""
        ours, theirs = (self.samples.get(name, {}).get(cell, {}) for name in (row, peer))
        return [getattr(ours[n], figure) / getattr(theirs[n], figure) for n in sorted(ours.keys() & theirs.keys())]


@dataclass(frozen=True)
class Bench:
    """Runs measurements. `load` is the base that each cell overrides; `directory` exists only while a group runs."""

    driver: Driver
    load: Load
    directory: Path
    progress: Callable[[str], None]
    new_keys: Iterator[int] = field(default_factory=lambda: count(2 * KEYS_OF_RUN, KEYS_OF_RUN))

    def measure(self, groups: Sequence[RowGroup], results: Results) -> None:
        """Runs the groups in order. A row that fails is recorded and skipped from then on."""
        for group in groups:
            with self._scratch(), ExitStack() as servers:
                self._measure_group(group, results, servers)

    def prepare(self, results: Results, row: Row, target: Target, cleanup: ExitStack) -> None:
        """Loads the scripts and keys that the cells need into a new system. `cleanup` is closed with the group."""
        if any("EVALSHA" in cell.command for cell in results.cells):  # version 0.1.0 has no scripts
            load_scripts(target.port)
        self._set_keys(target.port, {cell.command for cell in results.cells})

    def sample(self, results: Results, row: Row, cell: Cell, round_number: int, target: Target) -> Sample | None:
        """Measures one cell once. Adds a note and returns None if the driver cannot send it."""
        wait_replicas = row.wait_replicas if row.wait_replicas and _writes(target.port, cell.command) else 0
        load = replace(self.load, command=cell.command, pipeline=cell.pipeline, seed=round_number)
        load = replace(load, wait_replicas=wait_replicas, wait_aof=row.wait_aof, first=next(self.new_keys))
        # The reply to PING shows that the server has accepted the connection, so that this is not part of the run.
        load = replace(load, setup=(*row.profile.setup, "PING"), tls=row.profile.tls, server_pid=target.processes[0])
        load = replace(load, connections=cell.connections or load.connections)
        load = self._set_old_keys(target.port, load)
        if not self.driver.can_send(load):
            results.note(f"{row.name} {cell.name} is left out: {self.driver.name} cannot send it")
            return None
        return self.run(target, load)

    def run(self, target: Target, load: Load) -> Sample:
        """Runs `load` and adds the server's CPU time to its sample."""
        cpu_before = cpu_seconds(target.processes)
        sample = self.driver.run(target.tls_port if load.tls else target.port, load)
        cpu_s = cpu_seconds(target.processes) - cpu_before - sample.setup_cpu_s
        return replace(sample, server_cpu_us=cpu_s / sample.commands * 1e6)

    @contextmanager
    def _scratch(self) -> Iterator[None]:
        self.directory.mkdir()
        try:
            yield
        finally:
            shutil.rmtree(self.directory)
            # Dirty pages must not be written back while the next group is measured.
            os.sync()

    def _measure_group(self, group: RowGroup, results: Results, servers: ExitStack) -> None:
        first, last = group.rounds[0], group.rounds[-1]
        targets: dict[str, Target] = {}
        for row in results.not_failed(group.rows):
            with results.recording_failure(row, f"before round {first}"):
                self.progress(f"starting {row.name}")
                directory = self.directory / row.name
                directory.mkdir()
                target = targets[row.name] = servers.enter_context(row.start(directory))
                results.facts.setdefault(row.name, {})[first] = target.facts
                self.prepare(results, row, target, servers)
        for number in group.rounds:
            for cell in results.cells:
                for row in results.not_failed(in_order(group.rows, number)):
                    with results.recording_failure(row, f"in round {number}"):
                        self._measure_cell(results, row, cell, number, targets[row.name])
        for row in results.not_failed(group.rows):
            with results.recording_failure(row, f"after round {last}"):
                for problem in targets[row.name].problems():
                    results.note(f"{row.name} in round {last}: {problem}")

    def _set_keys(self, port: int, commands: Iterable[str]) -> None:
        """Creates every key that %k can expand to. Prefixed keys such as counter:%k are created by their command."""
        fill_keys(port, range(self.load.keyspace), self.load.value_bytes)
        for command in commands:
            if re.search(r"\S%k", command):
                requests = self.load.keyspace // command.count("%k")
                self._fill(port, replace(self.load, command=command.replace("%k", "%n"), requests=requests, seconds=0))

    def _fill(self, port: int, load: Load) -> int:
        """Runs `load` to create sequential keys, and returns how many it created."""
        load = replace(load, pipeline=FILL_PIPELINE, wait_replicas=0)
        return self.driver.run(port, load).commands if self.driver.can_send(load) else 0

    def _measure_cell(self, results: Results, row: Row, cell: Cell, round_number: int, target: Target) -> None:
        if round_number > 1 and not results.values(row.name, cell):
            return  # skipped in the first round
        self.progress(f"round {round_number}: {row.name} {cell.name}")
        sample = self.sample(results, row, cell, round_number, target)
        if sample is None:
            return
        if sample.errors == sample.commands:
            results.note(f"{row.name} {cell.name} is left out: {sample.first_error}")
            return
        results.samples.setdefault(row.name, {}).setdefault(cell, {})[round_number] = sample
        for problem in sample.problems():
            results.note(f"{row.name} {cell.name} in round {round_number}: {problem}")

    def _set_old_keys(self, port: int, load: Load) -> Load:
        """Creates keys for %o for as long as one run lasts, and returns a load that consumes them."""
        marks = load.command.count("%o")
        if not marks:
            return load
        load = replace(load, first=KEYS_OF_RUN)
        keys = self._fill(port, replace(load, command="SET %n %v"))
        return replace(load, command=load.command.replace("%o", "%n"), requests=keys // marks)


def load_scripts(port: int) -> None:
    for script in SCRIPTS.values():
        ask(port, "SCRIPT", "LOAD", script)


def _writes(port: int, command: str) -> bool:
    """Whether the server flags the command as a write."""
    match ask(port, "COMMAND", "INFO", shlex.split(command)[0]):
        case [[_, _, list(flags), *_]]:
            return "write" in flags
    return False
