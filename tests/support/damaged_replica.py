"""A replica whose directory is damaged before it starts."""

from __future__ import annotations

import shutil
from pathlib import Path

from respkv.cluster.topology import Shard
from respkv.constants.tunables import DEFAULT_TUNABLES
from respkv.fileio.disk import Disk
from respkv.keyspace.hash_slot import SLOTS, slot_of
from respkv.raft.identity import Identity
from respkv.raft.journal import Journal
from respkv.shard.replica.journal_opening import open_journal
from respkv.shard.replica.replica import Replica
from respkv.storage.bitcask.bitcask import Bitcask
from respkv.storage.record import Columns
from tests.support.clock import stopped_clock
from tests.support.lone_replica import THREE, lone_replica, small_config
from tests.support.shard import fail


def make_replica(root: Path, disk: Disk) -> Replica:
    config = small_config(root, read_cache_bytes=0)
    journal = open_journal(
        config, [Shard(0, (0,), THREE)], disk, clock=stopped_clock(), tunables=DEFAULT_TUNABLES, on_failure=fail
    )
    try:
        return lone_replica(config, journal, disk=disk, fatal=lambda _: None)
    except BaseException:
        journal.close()
        raise


def lay_out(root: Path, corruption: str) -> None:
    """Creates a member's directory whose journal starts after entry 30, with the given kind of `corruption`."""
    journal = Journal.open(root / "journal", [0], segment_bytes=1 << 16)
    for index in range(2, 60):
        journal.logs[0].add(b"\x01", index, 1)
    journal.logs[0].setCurrentTerm(7, "n2")
    journal.logs[0].trim(30)
    journal.close()
    Identity(root / "journal")
    with Bitcask(root / "shard-0", buckets=SLOTS, bucket_of=slot_of, segment_bytes=1 << 16) as cask:
        for index in range(2, 40):
            cask.append(index, 1, 1, Columns([], [], [], b""))
    if corruption == "data":
        file = next((root / "shard-0").glob("*.data"))
        content = bytearray(file.read_bytes())
        content[70] ^= 1
        file.write_bytes(content)
    elif corruption == "shard":
        shutil.rmtree(root / "shard-0")
    elif corruption == "journal":
        file = next((root / "journal").glob("*.journal"))
        content = bytearray(file.read_bytes())
        content[20] ^= 1
        file.write_bytes(content)
    else:
        next((root / "journal").glob("*.journal")).unlink()
