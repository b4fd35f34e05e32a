"""A simulated cluster of three shards in which a scenario moves single slots and decides when they are handed over.

The hash tags are listed in `tests.sim.slot_moves`. Usually `{g}` goes to another shard, and `{s}` stays.
"""

from __future__ import annotations

from contextlib import contextmanager
from functools import partial
from unittest.mock import patch

from msgspec.structs import replace

from respkv.constants.tunables import Tunables
from respkv.control.migration.coordinator import move_of
from respkv.control.planning import planner
from respkv.control.planning.migration import after_handover, source_report
from respkv.keyspace.system import SystemRecord
from respkv.shard.migration.handover import Handover, hand_over
from respkv.shard.migration.mover import Mover
from respkv.shard.protocol.runs import sent_by
from tests.sim.cluster import Sim
from tests.sim.executions import submit
from tests.sim.slot_moves import begin_move, finish_move, submit_change

SHARDS = 3


class MigrationSim(Sim):
    """Calling it executes a client's command. Further keyword arguments are fields of `Tunables`.

    Attributes:
        migration: the migration that `begin` has started last.
        successor: the map that its handover writes.
    """

    def __init__(self, nodes=1, *, seed=1, engine=None, **tunables):
        super().__init__(
            nodes, SHARDS, seed=seed, tunables=Tunables(**tunables), **({"engine": engine} if engine else {})
        )
        self.migration = self.successor = None

    # -- commands

    def __call__(self, command, database=0):
        with self.connect(self.running[0]) as client:
            client.send(f"SELECT {database}", command)
            assert client.reply() == b"OK"
            return client.reply()

    def on(self, shard, command, database=0):
        """Executes a command or an internal operation through one shard's log, without routing it."""
        args = command.encode().split() if isinstance(command, str) else command
        replies = submit(self, self.leader(shard), sent_by(database, b"", args), shard=shard)
        return self.run_until(lambda: replies)[0]

    def machine(self, shard):
        return self.replica(self.leader(shard), shard).machine

    # -- the steps of a migration

    def begin(self, *moved, target=2):
        """Starts to copy slots, given as numbers or keys, and keeps the coordinator from handing them over."""
        self.migration = begin_move(self, *moved, target=target)
        current = self.world.cluster_map
        self.successor = replace(after_handover(current, self.migration.id), revision=current.revision + 1)

    @property
    def problem(self):
        """What the source reports as the reason why its copy is not advancing."""
        report = source_report(self.migration, self[self.leader(self.migration.source)].server.changes.view())
        return report.blocked_by if report else ""

    @property
    def is_staged(self):
        """Whether the copy has caught up."""
        copy = self.machine(self.migration.source).migration.copy
        return copy is not None and copy.is_ready

    def wait_until_staged(self):
        self.run_until(lambda: self.is_staged and not self.problem, "the copy has caught up")

    def stage(self, *moved, target=2):
        self.begin(*moved, target=target)
        self.wait_until_staged()
        self.wait_caught_up()

    def start_handover(self, known_revision=None):
        """Starts the handover without closing the gates. Returns the list that will receive None or its error."""
        outcome, name, revision = [], self.leader(), self.world.cluster_map.revision
        successor = replace(self.successor, revision=revision + 1)
        record = SystemRecord(successor.revision, successor.to_bytes())
        handover = Handover(move_of(self.migration), successor.topology.epoch, known_revision or revision, record)
        self.act(name, partial(hand_over, self[name].server.cross_shard.coordinator, handover, outcome.append))
        return outcome

    def try_handover(self, known_revision=None):
        """Returns the error of the handover, or None once all nodes route by its map."""
        outcome = self.start_handover(known_revision)
        (error,) = self.run_until(lambda: outcome)
        if error is None:
            self.run_until(lambda: all(node.core.maps.current.copying is None for node in self.world.up()))
        return error

    def cancel(self):
        submit_change(self, partial(planner.cancel, rolls_back=False))
        self.wait_for_change()

    def migrate(self, *moved, target=2):
        """Lets the coordinator move slots, and waits until the source has dropped their keys."""
        self.begin(*moved, target=target)
        finish_move(self)


@contextmanager
def movers_paused():
    """Keeps sources from copying further changes, and all shards from dropping keys."""
    with patch.object(Mover, "tick"):
        yield
