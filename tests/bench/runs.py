"""Schedules the measurements and computes the ratios.

A turn starts one or more rows (systems), loads the keys, and measures the rows in one or more rounds. A round visits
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
from tests.bench.plan import SCRIPTS, Cell, Row, Turn, in_order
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

    def sound(self, rows: Iterable[Row]) -> Iterator[Row]:
        """Lazily yields the rows that have not failed yet."""
        return (row for row in rows if row.name not in self.failed)

    @contextmanager
    def noting_failure(self, row: Row, when: str) -> Iterator[None]:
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
    """Runs measurements. `load` is the base that each cell overrides; `directory` exists only during a turn."""

    driver: Driver
    load: Load
    directory: Path
    progress: Callable[[str], None]
    new_keys: Iterator[int] = field(default_factory=lambda: count(2 * KEYS_OF_RUN, KEYS_OF_RUN))

    def measure(self, turns: Sequence[Turn], results: Results) -> None:
        """Runs the turns in order. A row that fails is recorded and skipped from then on."""
        for turn in turns:
            with self._scratch(), ExitStack() as servers:
                self._measure_turn(turn, results, servers)

    def sustain(self, row: Row, runs: int) -> list[Sample]:
        """Runs `load` `runs` times back to back without restarting `row`."""
        with self._scratch(), row.start(self.directory) as target:
            fill_keys(target.port, range(self.load.keyspace), self.load.value_bytes)
            return [self.driver.run(target.port, replace(self.load, seed=run)) for run in range(runs)]

    @contextmanager
    def _scratch(self) -> Iterator[None]:
        self.directory.mkdir()
        try:
            yield
        finally:
            shutil.rmtree(self.directory)
            # Dirty pages must not be written back during the next turn.
            os.sync()

    def _measure_turn(self, turn: Turn, results: Results, servers: ExitStack) -> None:
        first, last = turn.rounds[0], turn.rounds[-1]
        targets: dict[str, Target] = {}
        for row in results.sound(turn.rows):
            with results.noting_failure(row, f"before round {first}"):
                self.progress(f"round {first}: {row.name} starts")
                directory = self.directory / row.name
                directory.mkdir()
                target = targets[row.name] = servers.enter_context(row.start(directory))
                results.facts.setdefault(row.name, {})[first] = target.facts
                if any("EVALSHA" in cell.command for cell in results.cells):  # version 0.1.0 has no scripts
                    for script in SCRIPTS.values():
                        ask(target.port, "SCRIPT", "LOAD", script)
                self._set_keys(target.port, {cell.command for cell in results.cells})
        for number in turn.rounds:
            for cell in results.cells:
                for row in results.sound(in_order(turn.rows, number)):
                    with results.noting_failure(row, f"in round {number}"):
                        self._measure_cell(results, row, cell, number, targets[row.name])
        for row in results.sound(turn.rows):
            with results.noting_failure(row, f"after round {last}"):
                for complaint in targets[row.name].complaints():
                    results.note(f"{row.name} in round {last}: {complaint}")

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
        wait_replicas = row.wait_replicas if row.wait_replicas and _writes(target.port, cell.command) else 0
        load = replace(self.load, command=cell.command, pipeline=cell.pipeline, wait_replicas=wait_replicas)
        load = self._set_old_keys(target.port, replace(load, seed=round_number, first=next(self.new_keys)))
        if not self.driver.can_send(load):
            results.note(f"{row.name} {cell.name} is left out: {self.driver.name} cannot send it")
            return
        cpu_before = cpu_seconds(target.processes)
        sample = self.driver.run(target.port, load)
        cpu_us = (cpu_seconds(target.processes) - cpu_before) / sample.commands * 1e6
        if sample.errors == sample.commands:
            results.note(f"{row.name} {cell.name} is left out: {sample.first_error}")
            return
        samples = results.samples.setdefault(row.name, {}).setdefault(cell, {})
        samples[round_number] = replace(sample, server_cpu_us=cpu_us)
        for complaint in sample.complaints():
            results.note(f"{row.name} {cell.name} in round {round_number}: {complaint}")

    def _set_old_keys(self, port: int, load: Load) -> Load:
        """Creates keys for %o for as long as one run lasts, and returns a load that consumes them."""
        marks = load.command.count("%o")
        if not marks:
            return load
        load = replace(load, first=KEYS_OF_RUN)
        keys = self._fill(port, replace(load, command="SET %n %v"))
        return replace(load, command=load.command.replace("%o", "%n"), requests=keys // marks)


def _writes(port: int, command: str) -> bool:
    """Whether the server flags the command as a write."""
    match ask(port, "COMMAND", "INFO", shlex.split(command)[0]):
        case [[_, _, list(flags), *_]]:
            return "write" in flags
    return False
