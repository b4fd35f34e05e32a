"""Stops a real node at an exact step of a change that moves slots, so that a test can inject a fault there.

Nodes are launched through this module, which wraps one function per step. The first node that reaches an armed step
disarms it, records where it is, and sends itself SIGSTOP. The test then injects its fault, and thaws or kills the node.
No source starts another copy until the next `arm`, so that the change does not run to its end while a node restarts.

| step        | the stopped node                                                                |
| ----------- | ------------------------------------------------------------------------------- |
| `founding`  | is the first to get the map that lists a new shard                              |
| `growing`   | is the first to get the map that gives the new shard its other replicas         |
| `copying`   | leads the source, and the target has acknowledged a part                        |
| `gated`     | coordinates, has closed the gate, and is about to execute the handover          |
| `prepared`  | coordinates, and is about to commit the handover, which the shards have prepared |
| `committed` | is the first to get the map that the handover wrote                             |
| `dropping`  | leads the source, and has deleted the first of the moved keys                   |
| `removed`   | is the first to get the map without the drained shard                           |

`Breakpoints.hold` instead keeps a migration from its handover or its drop while all nodes keep running.
"""

from __future__ import annotations

import json
import os
import signal
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from respkv.cli import main
from respkv.cluster.map import ClusterMap, Migration
from respkv.control.migration.coordinator import HandoverCoordinator
from respkv.keyspace.slots import SlotRecord
from respkv.server.server import Server
from respkv.shard.cross_shard.coordinator import TransactionCoordinator
from respkv.shard.migration import copy, dropper, handover, mover
from respkv.storage.engine import Engine

if TYPE_CHECKING:  # nodes import this module, and should not pay for importing redis-py
    from tests.support.cluster import NodeProcess

MIGRATION_STEPS = ("copying", "gated", "prepared", "committed", "dropping")
ROUTES = ("from shard 0", "to shard 0", "between other shards")
_DIRECTORY = "CRASH_BREAKPOINTS"


class Point(NamedTuple):
    """A step, and for one of `MIGRATION_STEPS` the route of the migration: shard 0 is special, as it coordinates."""

    step: str
    route: str = ""

    def __str__(self) -> str:
        return f"{self.step} {self.route}".strip()


class Hit(NamedTuple):
    """The process `pid` has stopped at `point`. Outside a migration, both shards are the added or removed one.

    `founder` is the node that the map lists first for the target.
    """

    point: Point
    pid: int
    source: int
    target: int
    founder: str


class Breakpoints:
    """The test's side. It communicates with the nodes through files in `directory`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def attach(self, node: NodeProcess) -> None:
        """Takes effect at the node's next start."""
        node.launcher = "tests.crash.harness.breakpoints"
        node.variables[_DIRECTORY] = str(self._directory)

    def arm(self, points: Iterable[Point]) -> None:
        """Makes one node stop, at the first of `points` that is reached."""
        (self._directory / "hit").unlink(missing_ok=True)
        _write(self._directory / "armed", list(points))

    def hit(self) -> Hit | None:
        """Returns where a node has stopped since `arm`, if any has. That node must be a child of this process."""
        try:
            point, pid, *shards = json.loads((self._directory / "hit").read_text())
        except FileNotFoundError:
            return None
        os.waitid(os.P_PID, pid, os.WSTOPPED | os.WNOWAIT)
        return Hit(Point(*point), pid, *shards)

    def hold(self, step: Literal["handover", "drop"], source: int, target: int) -> None:
        """Keeps migrations between these shards from beginning `step`, until the next `hold` or `release`."""
        _write(self._directory / "hold", [step, source, target])

    def release(self) -> None:
        (self._directory / "hold").unlink()


def _write(path: Path, content: object) -> None:
    path.with_suffix(".new").write_text(json.dumps(content))
    path.with_suffix(".new").rename(path)


class _Hooks:
    """The node's side."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._map: ClusterMap | None = None
        self._is_handing_over = False

    def install(self) -> None:
        follow, acknowledge, decide = Server.follow, copy.SlotCopy.acknowledge, TransactionCoordinator.decide
        execute, requests, send = handover._execute, dropper._requests, mover.Mover._send
        plan, tick = HandoverCoordinator._plan, dropper.Dropper.tick

        def on_follow(server: Server, cluster_map: ClusterMap) -> None:
            self._on_map(cluster_map)
            follow(server, cluster_map)

        def on_acknowledge(slot_copy: copy.SlotCopy) -> None:
            self._reach_in_migration("copying")
            acknowledge(slot_copy)

        def on_send(source: mover.Mover, *args: Any) -> None:
            if source._sender is not None or not (self._directory / "hit").exists():
                send(source, *args)

        def on_execute(*args: Any) -> None:
            self._reach_in_migration("gated")
            self._is_handing_over = True
            try:
                execute(*args)
            finally:
                self._is_handing_over = False

        def on_decide(*args: Any) -> None:
            if self._is_handing_over:
                self._reach_in_migration("prepared")
            decide(*args)

        def on_requests(engine: Engine, record: SlotRecord, *args: Any) -> dropper.Requests:
            for request in requests(engine, record, *args):
                yield request
                migration = self._migration
                if migration is not None and record.handed_over == migration.id:  # not the drop of staged keys
                    self._reach_in_migration("dropping")

        def on_plan(*args: Any) -> Any:
            return None if self._is_held("handover") else plan(*args)

        def on_tick(shard: dropper.Dropper) -> None:
            migration, machine = self._migration, shard._handle.state.writer
            is_handed_over = migration and machine and machine.db.slot_record.handed_over == migration.id
            if not (is_handed_over and self._is_held("drop")):
                tick(shard)

        HandoverCoordinator._plan, dropper.Dropper.tick = on_plan, on_tick
        Server.follow, copy.SlotCopy.acknowledge, TransactionCoordinator.decide = on_follow, on_acknowledge, on_decide
        handover._execute, dropper._requests, mover.Mover._send = on_execute, on_requests, on_send

    def _on_map(self, cluster_map: ClusterMap) -> None:
        before, self._map, change = self._map, cluster_map, cluster_map.change
        if before is None:
            return
        for shard in before.topology.live_shards:
            if cluster_map.topology.shards[shard.id].is_removed:
                self._reach(Point("removed"), shard.id, shard.id)
        if change is None:
            return
        if change.migration is not None and change.migration.state == "handed_over":
            self._reach_in_migration("committed")
        elif change.shard is not None and not change.previous[change.shard]:
            self._reach(Point("growing" if change.founder is None else "founding"), change.shard, change.shard)

    @property
    def _migration(self) -> Migration | None:
        return None if self._map is None or self._map.change is None else self._map.change.migration

    def _is_held(self, step: str) -> bool:
        migration = self._migration
        assert migration is not None
        with suppress(FileNotFoundError):
            return json.loads((self._directory / "hold").read_text()) == [step, migration.source, migration.target]
        return False

    def _reach_in_migration(self, step: str) -> None:
        if (migration := self._migration) is not None:
            route = ROUTES[0 if migration.source == 0 else 1 if migration.target == 0 else 2]
            self._reach(Point(step, route), migration.source, migration.target)

    def _reach(self, point: Point, source: int, target: int) -> None:
        assert self._map is not None
        armed = self._directory / "armed"
        with suppress(FileNotFoundError):  # nothing is armed, or another node was faster
            if list(point) in json.loads(armed.read_text()):
                armed.unlink()
                founder = next(iter(self._map.placement[target]), "")
                _write(self._directory / "hit", Hit(point, os.getpid(), source, target, founder))
                signal.raise_signal(signal.SIGSTOP)


if __name__ == "__main__":
    _Hooks(Path(os.environ[_DIRECTORY])).install()
    sys.exit(main(sys.argv[1:]))
