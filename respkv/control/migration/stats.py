"""The counters of one node's part in slot migrations."""

from __future__ import annotations

from dataclasses import dataclass, fields


@dataclass(slots=True)
class MigrationStats:
    """The counters since the node started, or since CONFIG RESETSTAT.

    Attributes:
        handovers, slots_moved, keys_moved: the handovers that this node has coordinated, and what they moved.
        handover_retries: how often it closed the gates and opened them again without a handover.
        gate_closures, gate_s: how often, and for how long in total, its clients were paused.
    """

    handovers: int = 0
    slots_moved: int = 0
    keys_moved: int = 0
    handover_retries: int = 0
    gate_closures: int = 0
    gate_s: float = 0.0

    def reset(self) -> None:
        for field in fields(self):
            setattr(self, field.name, field.default)
