"""The storage engine, a Bitcask. One directory holds one shard replica; it also works on its own as a durable dict.

from respkv.storage import Bitcask

with Bitcask("data") as cask:
    cask.put(b"key", b"value")
    cask.flush()
    cask.get(b"key").value
"""

from respkv.fileio.finding import Finding
from respkv.storage.batch import Batch
from respkv.storage.bitcask.bitcask import Bitcask
from respkv.storage.bitcask.check import check, last_index
from respkv.storage.bitcask.syncing import SyncPoint
from respkv.storage.engine import Snapshot, SnapshotFile
from respkv.storage.errors import Damaged, Failed, Locked, NewerFormat, StorageError
from respkv.storage.record import Record, encode_puts

__all__ = [
    "Batch",
    "Bitcask",
    "Damaged",
    "Failed",
    "Finding",
    "Locked",
    "NewerFormat",
    "Record",
    "Snapshot",
    "SnapshotFile",
    "StorageError",
    "SyncPoint",
    "check",
    "encode_puts",
    "last_index",
]
