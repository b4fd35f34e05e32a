"""Zeroes a block of an engine's file in seeded runs, makes it unreadable, or truncates or deletes the file.

The account of `tests.sim.faults.corrupt_replicas` charges each of these as the loss of the whole replica.
"""

from __future__ import annotations

import random
import shutil
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from respkv.keyspace.system import LAYOUT
from respkv.storage.bitcask.datafile import HINT_SUFFIX, KEY_LOG_SUFFIX
from respkv.storage.opening import check_directory, last_index
from tests.sim.faults.corrupt_bytes import data_file_of
from tests.support.damage import Damage

if TYPE_CHECKING:
    from tests.sim.node import SimNode

_KINDS = [kind for kind in Damage if kind is not Damage.BIT]
_DATA_PATTERNS = ("*.data", "rocksdb-*/*.sst")
_OTHER_PATTERNS = ("*.hint", "rocksdb-*/MANIFEST-*", "rocksdb-*/CURRENT", "rocksdb-*/state*", "rocksdb-*/manifest.*")


@dataclass(frozen=True)
class DamagedFile:
    node: SimNode
    shard: int
    path: Path
    kind: Damage
    at: int

    @classmethod
    def choose(cls, node: SimNode, shard: int, rng: random.Random) -> DamagedFile | None:
        """Prefers the newest file and the end of its content, where damage can pass for a torn tail."""
        directory, patterns = (
            node.disk.root / f"shard-{shard}",
            _DATA_PATTERNS if rng.random() < 0.7 else _OTHER_PATTERNS,
        )
        if not (found := sorted(path for each in patterns for path in directory.glob(each) if path.is_file())):
            return None
        path = rng.choice(rng.choice((found, found, found[-1:])))
        last = max(0, len(path.read_bytes().rstrip(b"\0")) - 1)
        return cls(node, shard, path, rng.choice(_KINDS), int(last * rng.choice((1, rng.random(), rng.random()))))

    @property
    def is_repaired(self) -> bool:
        """Whether a copy of the replica's directory passes the offline check, or the node has dropped the replica."""
        node, directory = self.node, self.node.disk.root / f"shard-{self.shard}"
        if node.name not in node.world.nodes or (node.up and self.shard not in node.replicas):
            return True
        if not node.up or not (replica := node.replicas[self.shard]).is_healthy:
            return False
        # The replica has locked the original. RocksDB's logs are empty, and it deletes old ones in the background.
        copy = Path(shutil.copytree(directory, node.world.root / "checked", ignore=shutil.ignore_patterns("*.log")))
        try:
            is_intact = all(finding.kind == "leftover" for finding in check_directory(copy, **LAYOUT))
            return is_intact and last_index(copy) >= (
                replica.engine.synced if node.has_rocksdb else replica.engine.applied
            )
        finally:
            shutil.rmtree(copy)

    @property
    def is_key_log_in_use(self) -> bool:
        """Whether the file is a key log that a repair may need. No check reads those."""
        if not self.path.name.endswith(KEY_LOG_SUFFIX):
            return False
        data_file = data_file_of(self.path)
        return data_file.exists() and not data_file.with_suffix(HINT_SUFFIX).exists()
