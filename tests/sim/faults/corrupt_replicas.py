"""Corrupts the files of all replicas in seeded runs, and keeps an account of the intact copies.

Every corrupt byte is charged to its node as the loss of some units (`faults.corrupt_bytes`), until the byte is gone
and the shard is healthy. A replica that has yet to receive a record lacks it too. A byte is corrupted only if each of
its units stays intact on a majority of the voters. With `Parameters.loses_copies`, there are also faults that break
this rule, and the checks of `LostCopies`.
"""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from respkv.raft.snapshot import INCOMING
from respkv.storage.bitcask.datafile import DATA_SUFFIX, HINT_SUFFIX
from tests.sim.checks.catalog import Check
from tests.sim.checks.invariants import Broken
from tests.sim.checks.leftovers import forgotten_shards
from tests.sim.faults.corrupt_bytes import EVERYTHING, Span, Unit, data_file_of, data_spans
from tests.sim.faults.corrupt_files import DamagedFile
from tests.sim.faults.corrupt_journals import JournalCorruption, has_corrupt_journal
from tests.sim.faults.data_loss import VOTERS_MIN
from tests.support.damage import FLIPPED_BIT

if TYPE_CHECKING:
    from tests.sim.node import SimNode
    from tests.sim.world import World

SAMPLE_S = 0.1
ATTEMPTS = 6  # to find a byte that the account permits
REPAIR_S = 150.0  # longer than two pauses between the offers of a snapshot
DAMAGED_FILE_SHARE = 0.25  # of the faults in data files; the others flip bits
REPAIR_STEPS = ("replica_damaged", "keys_rewritten", "snapshot_sending", "snapshot_installed", "journal_salvaged")
_KINDS = ("record",) * 32 + ("frame header",) * 7 + ("file header",)


@dataclass(frozen=True)
class Flip:
    """A corrupt byte, which now has the value `byte`. `shard` is None in a journal."""

    node: SimNode
    shard: int | None
    name: str
    at: int
    byte: int
    units: frozenset[tuple[int, Unit]]

    def files(self) -> list[Path]:
        """Returns the files outside the quarantines that still have the byte. A snapshot's files are moved."""
        folders = ["journal"] if self.shard is None else [f"shard-{self.shard}", f"shard-{self.shard}{INCOMING}"]
        found = (path for folder in folders for path in (self.node.disk.root / folder).rglob(self.name))
        return [path for path in found if path.read_bytes()[self.at : self.at + 1] == bytes([self.byte])]


class Corruption:
    """The faults that corrupt files, and their account."""

    suffixes: tuple[str, ...] = (DATA_SUFFIX,)  # of data files

    def __init__(self, world: World) -> None:
        self.flips: list[Flip] = []
        self._journal_flips: list[Flip] = []  # never forgotten: a power failure can bring a deleted segment back
        self._damaged: list[DamagedFile] = []
        self._world = world
        self._rng = random.Random(f"corruption {world.seed}")
        self._stored: dict[tuple[str, int], int] = defaultdict(int)  # committed entries, by node and shard
        self._is_aimed = False
        self.journals = JournalCorruption(world, self._rng, self._flip_if_permitted, self._stays_on_a_majority)

    def start(self) -> None:
        """Starts to follow the replicas, until the faults end."""
        world = self._world
        for node in world.up():
            for shard, replica in node.replicas.items():
                group = replica.group
                self._stored[node.name, shard] = min(group.commit, group.log.durable) if group.votes else 0
        if not world.faults_ended:
            world.at(world.now + SAMPLE_S, None, self.start)

    # -- faults

    def corrupt(self, *, journals: bool) -> None:
        """Corrupts a few bytes each on some nodes, which may be stopped, and often makes them find it."""
        world, rng = self._world, self._rng
        self._forget_repaired()
        for node in rng.sample(list(world.nodes.values()), rng.randint(1, len(world.nodes))):
            in_data = self._damage_file if rng.random() < DAMAGED_FILE_SHARE else self._corrupt_data
            attempt = self.journals.corrupt if journals else in_data
            hits = [any(attempt(node) for _ in range(ATTEMPTS)) for _ in range(rng.choice((1, 2, 5)))]
            if any(hits) and node.up:
                self.reveal(node, journals=journals)

    def reveal(self, node: SimNode, *, journals: bool = False) -> None:
        """Restarts a node, or has it verify its files, or leaves the corruption to the reads and merges."""
        world, choice = self._world, self._rng.random()
        if choice < (0.6 if journals else 0.25):
            node.kill(power=self._rng.random() < 0.5)
            world.at(world.now + self._rng.random() * 0.5, None, node.start)
        elif choice < 0.8:
            world.at(world.now, node, node.server.verifier.start if journals else partial(verify_data, node))

    def aim(self) -> None:
        """Makes more corruption follow the next step of a repair or snapshot transfer."""
        self._is_aimed = True

    def on_event(self, event: str) -> None:
        world, rng = self._world, self._rng
        if self._is_aimed and event in REPAIR_STEPS:
            self._is_aimed = False
            delay_s = rng.choice((0.0, 0.01, 0.1)) * rng.random()
            world.at(world.now + delay_s, None, partial(self._strike, event, world.current))

    def _strike(self, event: str, node: SimNode) -> None:
        if not self._world.faults_ended:
            self._world.event_log.record("", "fault during a repair", event)
            self.corrupt(journals=self._rng.random() < 0.2)
            if node.up and self._rng.random() < 0.4:
                node.dies_by_power, node.disk.dies_in = self._rng.random() < 0.6, self._rng.randint(1, 30)

    def _damage_file(self, node: SimNode) -> bool:
        shard = self._rng.choice(self._world.shards)
        file = DamagedFile.choose(node, shard, self._rng)
        if file is None or not self._stays_on_a_majority(node, shard, EVERYTHING, 0):
            return False
        self.damage(file)
        return True

    def damage(self, file: DamagedFile) -> None:
        file.node.disk.damage(file.path, file.kind, file.at)
        self._damaged.append(file)
        self._world.event_log.record(
            file.node.name, file.kind.value, f"shard-{file.shard} {file.path.name} at {file.at}"
        )

    def _corrupt_data(self, node: SimNode) -> bool:
        rng, shard = self._rng, self._rng.choice(self._world.shards)
        incoming = sorted((node.disk.root / f"shard-{shard}{INCOMING}").glob("*.*"))
        files = incoming or sorted((node.disk.root / f"shard-{shard}").glob("*.*"))
        suffix = HINT_SUFFIX if rng.random() < 0.15 else DATA_SUFFIX
        if not (files := [path for path in files if path.suffix == suffix and path.stat().st_size]):
            return False
        path = rng.choice(files)
        if suffix == HINT_SUFFIX:
            is_needed = any(data_file_of(path).name == flip.name for flip in self._flips_of(node, shard))
            units = frozenset({(shard, EVERYTHING)} if is_needed else ())
            return self._flip_if_permitted(node, shard, path, Span("hint or key log", 0, path.stat().st_size, units))
        kind = rng.choice(_KINDS)
        spans = [span for span in self.spans_of(node, shard, path) if span.kind == kind]
        if rng.random() < 0.6:  # the last record of a key is probably live
            spans = list({span.units: span for span in spans}.values())
        return bool(spans) and self._flip_if_permitted(node, shard, path, rng.choice(spans))

    def spans_of(self, node: SimNode, shard: int, path: Path) -> list[Span]:
        """Returns the spans of a data file that are still intact."""
        lists = [path.with_name(flip.name) for flip in self._flips_of(node, shard) if flip.name.endswith(HINT_SUFFIX)]
        content, corrupt = self._restored(node, shard, path), self._corrupt_offsets(node, shard, path)
        spans = data_spans(path, content, shard, has_intact_keys=path not in map(data_file_of, lists))
        return [span for span in spans if not any(span.start <= at < span.end for at in corrupt)]

    def flip(self, node: SimNode, shard: int | None, path: Path, span: Span) -> None:
        """Corrupts a byte of `span`, whatever the account says."""
        at = self._rng.randrange(span.start, span.end)
        if any((flip.name, flip.at) == (path.name, at) for flip in self._flips_of(node, shard)):
            return
        node.disk.flip_bit(path, at)
        self.flips.append(Flip(node, shard, path.name, at, path.read_bytes()[at], span.units))
        if shard is None:
            self._journal_flips.append(self.flips[-1])
        detail = f"{path.relative_to(node.disk.root)} at {at}: {' '.join(sorted(map(str, span.units))[:4])}"
        self._world.event_log.record(node.name, f"corrupt {span.kind}", detail.replace("\\x00", ""))
        if shard is not None and len({flip.node for flip in self.flips if flip.shard == shard and flip.units}) > 2:
            self._world.event_log.counts["three replicas corrupt"] += 1

    # -- the account

    def has_hit_journal(self, node: SimNode) -> bool:
        is_back = any(flip.node is node and flip.files() for flip in self._journal_flips)
        return is_back or bool(self._flips_of(node, None)) or self.journals.has_hit(node)

    def has_hit(self, name: str, shard: int, key: bytes | None) -> bool:
        """Returns whether a node has lost its copy of `key`, or any data of the shard if the key is unknown."""
        lost = {unit for node, unit in self._losses(shard) if node == name}
        return bool(lost if key is None else lost & {self._unit_of(key), EVERYTHING})

    def _unit_of(self, key: bytes) -> Unit:
        return key

    def _flips_of(self, node: SimNode, shard: int | None) -> list[Flip]:
        return [flip for flip in self.flips if flip.node is node and flip.shard == shard]

    def _flip_if_permitted(self, node: SimNode, shard: int | None, path: Path, span: Span) -> bool:
        is_permitted = all(self._stays_on_a_majority(node, *unit, span.index) for unit in span.units)
        if is_permitted:
            self.flip(node, shard, path, span)
        return is_permitted

    def _stays_on_a_majority(self, node: SimNode, shard: int, unit: Unit, index: int) -> bool:
        world = self._world
        if shard not in world.shards:
            return False
        if unit is EVERYTHING:
            index = self._stored[node.name, shard]
        elif isinstance(unit, int):
            index = unit
        groups = [replica.group for replica in world.replicas_of(shard)]
        voters = [each.voters for group in groups for each in (group.configuration, group.committed_configuration)]
        members = set(world.cluster_map.placement[shard]).union(*voters)
        lacking = {name for name in members if self._stored[name, shard] < max(index, 1)}
        spare = (len(members) - 1) // 2
        if world.parameters.requests:  # a change may leave three voters, and a new shard starts with one
            spare = int(min(map(len, voters), default=0) >= VOTERS_MIN)
        losers: dict[Unit, set[str]] = defaultdict(set)
        for name, lost in self._losses(shard):
            losers[lost].add(name)
        lacking |= {node.name} | losers[EVERYTHING]
        return all(len(lacking | losers[each]) <= spare for each in (list(losers) if unit is EVERYTHING else [unit]))

    def _losses(self, shard: int) -> Iterator[tuple[str, Unit]]:
        yield from self.journals.losses(shard)
        yield from ((file.node.name, EVERYTHING) for file in self._damaged if file.shard == shard)
        for flip in self.flips:
            yield from ((flip.node.name, unit) for number, unit in flip.units if number == shard)
        for replica in self._world.replicas_of(shard):  # markers are copied with snapshots
            yield from ((replica.node, key) for key in replica.repair.keys.unreadable)

    def _forget_repaired(self) -> None:
        world = self._world
        ailing = {shard for shard in world.shards if not world.is_at_target(shard)}
        self.journals.forget_repaired(ailing)
        self._damaged = [
            file for file in self._damaged if file.shard in ailing or file.is_key_log_in_use or not file.is_repaired
        ]
        self.flips = [
            flip
            for flip in self.flips
            if flip.shard in ailing or any(shard in ailing for shard, _ in flip.units) or flip.files()
        ]

    # -- after the faults

    def await_repairs(self) -> None:
        """Has all files verified, and waits until every replica is healthy and no data file or journal is corrupt."""
        world = self._world

        def corrupt_files(*, forgotten: bool) -> list[str]:
            flips = [flip for flip in self.flips if flip.node.name in world.nodes and flip.name.endswith(self.suffixes)]
            flips = [flip for flip in flips if (flip.shard in forgotten_shards(flip.node)) == forgotten]
            found = [(flip.node, flip.shard, path) for flip in flips for path in flip.files()]
            return [str(path) for node, shard, path in found if self._is_corrupt(node, shard, path)]

        def left() -> list[str]:
            files = corrupt_files(forgotten=False)
            files += [str(file.path) for file in self._damaged if not file.is_repaired]
            files += [f"the journal of {node.name}" for node in world.nodes.values() if has_corrupt_journal(node)]
            replicas = [replica for shard in world.shards for replica in world.replicas_of(shard)]
            voters = [each for each in replicas if each.node in world.cluster_map.placement[each.shard.id]]
            return files + [f"shard {each.shard.id} on {each.node}" for each in voters if not each.is_healthy]

        end = world.now + REPAIR_S
        while True:
            for node in world.up():
                world.at(world.now, node, partial(_verify_unless_repairing, node))
                if has_corrupt_journal(node):
                    world.at(world.now, node, node.server.verifier.start)
            world.run(2.0)
            if not left():
                world.checks[Check.REPAIR] += bool(self.flips or self._damaged)
                world.excuses.grant("unrepaired file (lost journal)", bool(corrupt_files(forgotten=True)))
                return
            if world.now >= end:
                raise Broken(f"not repaired {REPAIR_S} s after the last fault: {left()}")

    def _is_corrupt(self, node: SimNode, shard: int, path: Path) -> bool:
        """Returns whether a file is corrupt. A snapshot may have brought another one with the same name and byte."""
        spans = data_spans(path, path.read_bytes(), shard, has_intact_keys=True)
        return len(spans) < len(data_spans(path, self._restored(node, shard, path), shard, has_intact_keys=True))

    def _restored(self, node: SimNode, shard: int, path: Path) -> bytes:
        """Returns the content of a data file without the corruption."""
        content = bytearray(path.read_bytes())
        for at in self._corrupt_offsets(node, shard, path):
            content[at] ^= FLIPPED_BIT
        return bytes(content)

    def _corrupt_offsets(self, node: SimNode, shard: int, path: Path) -> list[int]:
        return [flip.at for flip in self._flips_of(node, shard) if flip.name == path.name and path in flip.files()]


def _verify_unless_repairing(node: SimNode) -> None:
    """Skips the replicas that know of corrupt files: verification preempts their repair, and could starve it."""
    for replica in node.replicas.values():
        if not replica.engine.corrupt_files:
            replica.maintenance.verify_requested = True


def verify_data(node: SimNode) -> None:
    for replica in node.replicas.values():
        replica.maintenance.verify_requested = True


CORRUPTION = {
    "corrupt data": lambda world, _rng: world.corruption.corrupt(journals=False),
    "corrupt journals": lambda world, _rng: world.corruption.corrupt(journals=True),
    "repair step": lambda world, _rng: world.corruption.aim(),
}
