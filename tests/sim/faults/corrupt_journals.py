"""Corrupts journals and small files in seeded runs, as far as the account of `faults.corrupt_replicas` permits."""

from __future__ import annotations

import random
from pathlib import Path

from respkv.fileio import checkedfile
from respkv.raft import receipt, segment
from respkv.raft.journal_reader import read_logs
from tests.sim.checks.catalog import Check
from tests.sim.checks.invariants import Broken
from tests.sim.faults.corrupt_bytes import EVERYTHING, Span
from tests.sim.faults.data_loss import choose_victim
from tests.support.damage import Damage

_STORED_TWICE = ("journal/map", "journal/manifest", "journal/identity")
_REBUILT = ("shards", "users", "shard-0/owner", f"journal/{receipt.NAME}")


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
        if not directory.exists() or node in self._losses:
            return False
        choice = self._rng.random()
        if choice < 0.15:
            return self._damage_small_file(node)
        if choice < 0.8 and self._damage_segment(node, directory):
            return True
        chosen = choose_journal_frame(directory, self._rng)
        return chosen is not None and self._flip_if_permitted(node, None, *chosen)

    def _damage_small_file(self, node):
        name = self._rng.choice(_STORED_TWICE + _REBUILT)
        files = [node.disk.root / name]
        if name in _STORED_TWICE:
            files.append(checkedfile.copy_of(files[0]))
        if not all(_is_durable(node, file) and file.read_bytes() == files[0].read_bytes() for file in files):
            return False
        file = self._rng.choice(files)
        self._damage(node, "small file", file, self._rng.randrange(file.stat().st_size))
        return True

    def _damage_segment(self, node, directory):
        """Stops a node and damages any part of its journal, often the end. That may cost the whole journal."""
        world, rng, frames = self._world, self._rng, segment.intact_frames(directory)
        shards = list(node.replicas)
        if not (shards and frames and receipt.read_receipt(directory).salt):
            return False
        if not all(self._stays_on_a_majority(node, shard, EVERYTHING, 0) for shard in shards):
            return False
        if choose_victim(world, rng, among=[node.name]) is None:
            return False
        before = {shard: (log.term_at(log.durable), log.durable) for shard, log in node.journal.logs.items()}
        # The guarantee ends at a power failure before the receipt is synced.
        node.kill(power=_is_durable(node, directory / receipt.NAME))
        node.disk.adopt_files()
        intact = read_logs(directory)[0]
        if frames := segment.intact_frames(directory):
            frame = rng.choice(rng.choice((frames, frames[-4:])))
            at = frame.offset + rng.randrange(segment.FRAME.size + len(frame.body))
            self._damage(node, "journal segment", frame.file, rng.choice((at, at, at, 0)))
        if node.config().appendfsync == "always":
            world.checks[Check.JOURNAL_DAMAGE] += 1
            _check_noticed(directory, intact, before)
        self._losses[node] = {(shard, EVERYTHING) for shard in world.shards}
        world.at(world.now + rng.random() * 0.5, None, node.start)
        return True

    def _damage(self, node, what, file, at):
        kind = self._rng.choice(list(Damage))
        node.disk.damage(file, kind, at)
        self._world.event_log.record(node.name, f"corrupt {what}", f"{file.name} at {at}: {kind.value}")

    def has_hit(self, node):
        return node in self._losses

    def losses(self, shard):
        return [(node.name, unit) for node, units in self._losses.items() for number, unit in units if number == shard]

    def forget_repaired(self, ailing):
        self._losses = {node: units for node, units in self._losses.items() if ailing or has_corrupt_journal(node)}


def _check_noticed(directory, intact, durable):
    """Raises Broken if a damaged journal can be read, but lacks a shard's last `durable` entry, as (term, index)."""
    try:
        logs = read_logs(directory)[0]
    except segment.JournalCorrupt:
        return
    for shard in durable.keys() & logs.keys() & intact.keys():
        term, index = durable[shard]
        if logs[shard].last_index < index and index > intact[shard].base_index and intact[shard].term_at(index) == term:
            raise Broken(f"{directory} has lost entry {index} of shard {shard} unnoticed")


def _is_durable(node, file):
    return file.exists() and b"" != file.read_bytes() == node.disk.durable_content(file)


def has_corrupt_journal(node):
    try:
        segment.scan(node.disk.root / "journal")
    except segment.JournalCorrupt:
        return True
    return False


def could_lose_journal_to_tear(node):
    """Returns whether a torn tail could cost the whole journal, where the account expects the loss of single frames."""
    directory = node.disk.root / "journal"
    if not (node.disk.is_corrupt and directory.exists() and has_corrupt_journal(node)):
        return False
    return bool(_tail_across_segments(segment.intact_frames(directory)))


def _tail_across_segments(frames: list[segment.Frame]) -> list[segment.Frame]:
    """Returns the frames from the last synced one on, if they span segments. Salvage refuses a tear among those."""
    synced = max((frame.synced for frame in frames), default=0)
    tail = [frame for frame in frames if frame.sequence >= synced]
    return tail if len({frame.file for frame in tail}) > 1 else []


def choose_journal_frame(directory: Path, rng: random.Random) -> tuple[Path, Span] | None:
    """Chooses a frame after whose corruption the journal can be salvaged: a synced outline follows it."""
    found = segment.intact_frames(directory)
    if (tail := _tail_across_segments(found)) and tail[-1].sequence - tail[0].sequence >= len(tail):
        return None  # it is torn
    synced = max((frame.synced for frame in found), default=0)
    # A power failure can take the last frames, and with them the evidence of a sync.
    synced = max((frame.synced for frame in found if frame.sequence <= synced), default=0)
    outlines = [frame.sequence for frame in found if frame.sequence <= synced and _has_outline(frame)]
    if not (candidates := [frame for frame in found if frame.sequence < max(outlines, default=0)]):
        return None
    frame = rng.choice(rng.choice((candidates, candidates[-8:])))  # the data files lack the newest entries
    kinds = (segment.ENTRY, segment.RESTORED)
    units = frozenset((shard, index) for kind, shard, index, _, _ in frame.records() if kind in kinds)
    return frame.file, Span("journal frame", frame.offset, frame.offset + segment.FRAME.size + len(frame.body), units)


def _has_outline(frame: segment.Frame) -> bool:
    return any(kind == segment.BASE and index == 0 for kind, _, index, _, _ in frame.records())
