"""A node's budget, and what it knows about the work that competes for it."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from respkv.keyspace.suspension import READ_S, ReadTooSlow
from respkv.shard.overload.costs import Costs, OnCost, Signature, signature_of
from respkv.shard.overload.line import LineStats
from respkv.system.clock import Clock

ITERATION_S: Final = 0.02
SHARE_S: Final = 0.002
"""What a piece of work gets however little is left, so that no kind of work starves another."""
CONTENDED_S: Final = 3.0


class Budget:
    """Peer messages and Raft's timers run between two loop iterations, so the budget bounds their delay.

    Attributes:
        left_s: what remains of this iteration's budget. Whoever works for clients subtracts its time.
    """

    def __init__(self, clock: Clock) -> None:
        self.left_s = ITERATION_S
        self.is_contended = False
        self.costs = Costs()
        self.stats = LineStats()
        self.now = clock.now
        self._cpu_s = clock.cpu_s
        self._contended_at = 0.0

    def until(self, now: float) -> float:
        """Returns when work that starts at `now` must end. It leaves half of the budget to other work."""
        return now + max(SHARE_S, self.left_s / 2)

    def off_cpu_s(self) -> float:
        """Reads a clock that advances only while the event loop waits, as for a processor."""
        return self.now() - self._cpu_s()

    def note_contention(self) -> None:
        self.is_contended, self._contended_at = True, self.now()

    def note_measured(self, costs: Iterable[tuple[Signature, float]]) -> None:
        """Records what a contended leader has measured."""
        self.note_contention()
        for signature, cost_s in costs:
            self.costs.note(signature, cost_s)

    def tick(self) -> None:
        """Forgets all costs once the contention has ended, because they change with the data."""
        if self.is_contended and self.now() > self._contended_at + CONTENDED_S:
            self.is_contended = False
            self.costs.clear()

    def check_read(self, args: list[bytes]) -> float:
        """Returns the expected cost of a read. Raises ReadTooSlow instead if an attempt would probably do so."""
        if (cost_s := self.costs.of(args)) > READ_S:
            raise ReadTooSlow
        return cost_s

    def note_cost(self, args: list[bytes], cost_s: float, on_cost: OnCost, *, is_in_turn: bool = False) -> None:
        """Records the measured cost of a command, and reports it to the command's node through `on_cost`.

        A cheap command is reported only if it was expected to be costly: here, or by the node that gave it a turn.
        """
        if (signature := signature_of(args)) is not None and (self.costs.note(signature, cost_s) or is_in_turn):
            on_cost(signature, cost_s)

    def note_slow_read(self, args: list[bytes], on_cost: OnCost | None = None) -> None:
        """Notes a read that has raised ReadTooSlow, so that no route tries it again outside an execution."""
        if (signature := signature_of(args)) is None:
            return
        self.note_contention()
        if not (cost_s := self.costs.of_signature(signature)):
            self.costs.note(signature, cost_s := 2 * READ_S)  # a guess, until its execution is measured
        if on_cost is not None:
            on_cost(signature, cost_s)
