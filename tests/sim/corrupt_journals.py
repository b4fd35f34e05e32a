"""Corrupts journals in seeded runs, as far as the account of `tests.sim.corrupt_replicas` permits."""

from __future__ import annotations

import random
from pathlib import Path

from respkv.raft import segment
from tests.sim.corrupt_bytes import Span


class JournalCorruption:
    """The faults that corrupt a journal, and what they cost besides flipped bytes."""

    def __init__(self, world, rng, flip_if_permitted, stays_on_a_majority):
        self._world = world
        self._rng = rng
        self._flip_if_permitted = flip_if_permitted
        self._stays_on_a_majority = stays_on_a_majority
        self._losses = {}  # by node, a set of (shard, unit)

    def corrupt(self, node):
        directory = node.disk.root / "journal"
        chosen = choose_journal_frame(directory, self._rng) if directory.exists() else None
        return chosen is not None and self._flip_if_permitted(node, None, *chosen)

    def has_hit(self, node):
        return node in self._losses

    def losses(self, shard):
        return [(node.name, unit) for node, units in self._losses.items() for number, unit in units if number == shard]

    def forget_repaired(self, ailing):
        self._losses = {node: units for node, units in self._losses.items() if ailing or has_corrupt_journal(node)}


def has_corrupt_journal(node):
    try:
        segment.scan(node.disk.root / "journal")
    except segment.JournalCorrupt:
        return True
    return False


def choose_journal_frame(directory: Path, rng: random.Random) -> tuple[Path, Span] | None:
    """Chooses a frame after whose corruption the journal can be salvaged: a synced outline follows it."""
    found = segment.intact_frames(directory)
    synced = max((frame.synced for frame in found), default=0)
    outlines = [frame.sequence for frame in found if frame.sequence <= synced and _has_outline(frame)]
    if not (candidates := [frame for frame in found if frame.sequence < max(outlines, default=0)]):
        return None
    frame = rng.choice(rng.choice((candidates, candidates[-8:])))  # the data files lack the newest entries
    kinds = (segment.ENTRY, segment.RESTORED)
    units = frozenset((shard, index) for kind, shard, index, _, _ in frame.records() if kind in kinds)
    return frame.file, Span("journal frame", frame.offset, frame.offset + segment.FRAME.size + len(frame.body), units)


def _has_outline(frame: segment.Frame) -> bool:
    return any(kind == segment.BASE and index == 0 for kind, _, index, _, _ in frame.records())
