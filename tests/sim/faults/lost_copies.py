"""Corrupts records on a majority of their replicas, and checks what must hold even then.

Commands may fail with the corruption error, and a shard may stop if its replicas cannot be opened. No
reply may be wrong, a key that one replica has intact must come back, and no node may delete the last intact copy of a
record. The *kept keys* are written once, so that their copies can be found by their bytes, also in quarantines.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from respkv.raft.snapshot import INCOMING
from respkv.shard.replica.quarantine import QUARANTINE_SUFFIX
from respkv.storage import record
from respkv.storage.bitcask.datafile import DATA_SUFFIX, Name
from respkv.storage.unreadable import is_readable
from tests.sim.checks.catalog import Check
from tests.sim.checks.invariants import Broken
from tests.sim.faults.corrupt_bytes import EVERYTHING, Span, listed_part
from tests.sim.faults.corrupt_files import DamagedFile
from tests.sim.faults.corrupt_replicas import REPAIR_S, Corruption, verify_data

if TYPE_CHECKING:
    from tests.sim.node import SimNode
    from tests.sim.world import World

KEPT = {b"s%d" % number: b"kept %d" % number for number in range(200, 216)}
_RECORDS = {key: record.encode(record.STRING, 0, key, value) for key, value in KEPT.items()}


class LostCopies(Corruption):
    """Adds the faults that leave fewer intact copies than a majority.

    Attributes:
        may_stop: whether the data files of a majority of some shard's replicas were made unopenable.
    """

    kept = KEPT

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.may_stop = False
        self._surviving: set[bytes] = set()  # the kept keys that had a durable, intact copy after the last corruption

    def corrupt_copies(self) -> None:
        """Corrupts the synced records of one key on all replicas of its shard, or on all but one."""
        world, rng = self._world, self._rng
        shard = rng.choice(world.shards)
        found = {node: self._records_on(node, shard) for node in self._victims(shard)}
        keys = sorted({key for records in found.values() for key in records if key[:1].isalpha() and len(key) < 20})
        if not keys:
            return
        key = rng.choice(rng.choice((keys, [key for key in keys if key in KEPT] or keys)))
        world.event_log.record("", "corrupt copies", f"{key!r} on {[node.name for node in found]}")
        for node, records in found.items():
            for path, span in records.get(key, ()):
                self.flip(node, shard, path, span)
            if node.up:
                self.reveal(node)

    def corrupt_headers(self) -> None:
        """Corrupts the header of a data file on all replicas of a shard, or on all but one."""
        shard = self._rng.choice(self._world.shards)
        for node in self._victims(shard):
            if files := _data_files(node, shard):
                path, self.may_stop = self._rng.choice(files), True
                for span in self.spans_of(node, shard, path)[:1]:
                    self.flip(node, shard, path, span)
                if node.up:
                    self.reveal(node)

    def _victims(self, shard: int) -> list[SimNode]:
        names = self._world.cluster_map.placement[shard]
        return [self._world.nodes[name] for name in self._rng.sample(names, len(names) - self._rng.randint(0, 1))]

    def _records_on(self, node: SimNode, shard: int) -> dict[bytes, list[tuple[Path, Span]]]:
        records: dict[bytes, list[tuple[Path, Span]]] = {}
        for path in _data_files(node, shard):
            for span in self.spans_of(node, shard, path):
                for _, key in span.units - {(shard, EVERYTHING)}:
                    records.setdefault(key, []).append((path, span))
        return records

    def flip(self, node: SimNode, shard: int | None, path: Path, span: Span) -> None:
        self.check_last_copies()
        super().flip(node, shard, path, span)
        self._note_survivors()

    def damage(self, file: DamagedFile) -> None:
        self.check_last_copies()
        super().damage(file)
        self._note_survivors()

    def _note_survivors(self) -> None:
        """A bit that flips in an unsynced write changes the file, but not what a later sync makes durable."""
        self._surviving = self._keys_in(self._durable_contents()) & self._keys_in_files()

    def _keys_in_files(self) -> set[bytes]:
        return self._keys_in([path.read_bytes() for _, path in self._all_data_files()])

    def _durable_contents(self) -> list[bytes]:
        files = [(node, file) for node, file in self._all_data_files() if not _is_merged(file)]
        return [listed_part(file, node.disk.durable_content(file)) for node, file in files]

    def _keys_in(self, contents: list[bytes]) -> set[bytes]:
        """Returns the kept keys of which these files have an intact record."""
        return {key for key, encoded in _RECORDS.items() if any(encoded in content for content in contents)}

    def check_last_copies(self) -> None:
        self._world.checks[Check.LAST_COPY] += len(self._surviving)
        if deleted := self._surviving - self._keys_in_files():
            raise Broken(f"the last intact copy of these keys was deleted: {sorted(deleted)}")

    def _all_data_files(self) -> list[tuple[SimNode, Path]]:
        """Returns the data files of all replicas and quarantines."""
        nodes = self._world.nodes.values()
        folders = [(node, path) for node in nodes for path in node.disk.root.glob("shard-*") if path.suffix != INCOMING]
        return [
            (node, path)
            for node, folder in folders
            for path in folder.rglob("*")
            if path.suffix in self.suffixes and path.is_file()
        ]

    # -- after the faults

    def await_lost_keys(self) -> list[bytes]:
        """Waits until the only unreadable keys are those that no replica can read, and returns them."""
        world, end = self._world, self._world.now + REPAIR_S
        while True:
            for node in world.up():
                world.at(world.now, node, partial(verify_data, node))
            world.run(4.0)
            self.check_last_copies()
            lost, waiting = self._unreadable_keys()
            if not waiting:
                break
            if world.now >= end:
                raise Broken(f"not repaired {REPAIR_S} s after the last fault: {waiting}")
        files = [path for _, path in self._all_data_files() if QUARANTINE_SUFFIX in str(path)]
        world.event_log.counts["key lost"] += len(lost)
        quarantined = self._keys_in(list(map(Path.read_bytes, files)))
        world.event_log.counts["key left in a quarantine"] += len(lost & quarantined)
        return sorted(lost)

    def _unreadable_keys(self) -> tuple[set[bytes], list[str]]:
        """Returns the keys that are lost, and describes what has yet to be repaired."""
        world, lost, waiting = self._world, set(), []
        for shard in world.shards:
            replicas = world.replicas_of(shard)
            waiting += [f"shard {shard} on {each.node}" for each in replicas if not _serves(each)]
            for key in {key for each in replicas for key in each.repair.keys.unreadable}:
                holders: list[str] = []
                for each in replicas:
                    world.act(each.host, partial(_add_if_readable, each, key, holders))
                if holders:
                    waiting.append(f"{key!r}, which {holders} can read")
                lost.add(key)
        return lost, waiting


def _serves(replica) -> bool:
    return replica.group.votes and replica.repair.replacement.corruption is None


def _add_if_readable(replica, key: bytes, holders: list[str]) -> None:
    if is_readable(replica.engine, key):
        holders.append(replica.node)


def _data_files(node: SimNode, shard: int) -> list[Path]:
    return sorted((node.disk.root / f"shard-{shard}").glob(f"*{DATA_SUFFIX}"))


def _is_merged(path: Path) -> bool:
    """Returns whether a merge has replaced a data file. A power failure can undo its deletion."""
    name, _ = Name.parse(path.name)
    return any(Name.parse(other.name)[0].replaces(name) for other in path.parent.glob(f"*{DATA_SUFFIX}"))


LOST_COPIES = {
    "corrupt copies": lambda world, _rng: world.corruption.corrupt_copies(),
    "corrupt headers": lambda world, _rng: world.corruption.corrupt_headers(),
}
