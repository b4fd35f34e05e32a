"""The storage engines. One directory holds one shard replica. `Bitcask` also works on its own as a durable dict:

    from respkv.storage import Bitcask

    with Bitcask("data") as cask:
        cask.put(b"key", b"value")
        cask.flush()
        cask.get(b"key").value

Terms that all engines share:

- The caller supplies the function that maps a key to its bucket. Keys in *hidden buckets* belong to the caller's own
  bookkeeping, and are neither counted nor listed. A *bucket group* is a range of buckets, such as one database. A
  *clear* is a record that deletes all keys, or those of one bucket group.
- A chain starts with a *base record*, which holds a complete value. An *empty delta* changes only the expiry.
- A *record version* is an opaque integer that identifies a stored record, for validating caches. Equal versions mean
  that the key was not written in between. A version may also change without a write, for example in a merge, and it is
  meaningless to any other engine object.
- A key is *due* if it expires at or before the given time.
- *Columns* are parallel lists with one element per record. A record's *extent* is its offset and size in a file.
- A *frozen view* is a range of buckets as it was at one log index. Later writes do not affect it.
- A key is *unreadable* if it is stored, but one of its records is corrupt. A *marker* is an intact record that keeps
  a key unreadable (`respkv.storage.unreadable`).
- A *time slice* is a step of work that is short enough not to block the event loop.
- A *maintenance pass* is one call of `maintain`, which the engine's owner makes periodically.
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
