"""The interface between a storage engine and the code above it. `respkv.storage.opening` opens an engine.

Only the owner of an engine uses the whole of `Engine`. Other code names the part that it needs: `Statistics`;
`KeyReader`; `Reader`, which has both and all other reads; `Writer`, which adds applying entries; or `Maintenance`.

An engine stores the keys of one shard replica. It applies the records of each Raft log entry atomically, together with
the entry's index, so after a crash `applied` tells exactly which entries have to be replayed. Entries carry their
records in the encoding of `respkv.storage.record` and `respkv.storage.delta`, whichever engine stores them.

The engine applies the deltas of strings; for other types `Reader.versions` returns them unchanged. An engine never
reads a clock and never removes a key by itself: expired keys are returned like any other. Every method that reads a
value raises `Damaged` if the value is corrupt. In an engine that keeps its keys on disk, so does every method that
looks up or lists keys, including `append`. An engine is used by one thread, except where a docstring says otherwise.

After `Engine.start_fetching`, the methods that read one key pass their cold reads to `Reader.fetcher`.

The tests in `tests/contract` check these rules for every implementation.
"""

from __future__ import annotations

import os
import random
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Final, Literal, NamedTuple, Protocol, Self, TypedDict

from xxhash import xxh3_64_intdigest

from respkv.constants.tunables import Tunables
from respkv.fileio.disk import Disk
from respkv.fileio.reader import read_once, read_or_zeros
from respkv.storage.cache import ReadCache, end_of_time
from respkv.storage.errors import OnDamage
from respkv.storage.fetching import Fetch, Fetcher, Pool
from respkv.storage.record import Columns, LargeRecord, Record
from respkv.storage.rewrite import Rewrite

BUSY_PASSES: Final = 240
"""The write load counts as heavy if it would fill a data file within this many calls of `Maintenance.maintain`."""

SCAN_KEYS_MAX: Final = 4096
"""The maximum number of keys that `Reader.scan` yields at once."""

BASE: Final = -1
"""The position of a base record (see `StringLayout`)."""

hash_of: Final[Callable[[bytes], int]] = xxh3_64_intdigest
"""The 64-bit key hash by which `Reader.scan` splits a large bucket into ordered parts.

SCAN cursors depend on it, so it must never change.
"""


class BucketLayout(TypedDict):
    """`bucket_of` assigns each key to one of `buckets` partitions, such as hash slots. The `hidden` ones hold internal
    keys, and each of `groups` is a range of them that can be deleted at once, as by FLUSHDB."""

    buckets: int
    bucket_of: Callable[[bytes], int]
    hidden: range
    groups: Sequence[range]


class EngineOptions(BucketLayout, total=False):
    """The arguments with which an engine is opened.

    `disk` performs the file operations. `segment_bytes` is the target size of a data file, and data is compacted when
    more than `merge_dead_ratio` of it is overwritten or deleted. `cache_bytes` is the memory for read caches. `pause`
    is called periodically while the data is loaded, and may sleep to limit the CPU usage. With `repairs_files`, an
    engine that can do so opens corrupt files whose keys are known, and repairs them (`Maintenance.corrupt_files`).
    The caller can apply the entries after `required_index` again, so the loss of only those need not raise `Damaged`.
    `unpacked_keys_max` returns the number of keys above which a key index in memory gives up speed to save memory.
    """

    disk: Disk | None
    segment_bytes: int
    merge_dead_ratio: float
    cache_bytes: int
    pause: Callable[[], None]
    repairs_files: bool
    required_index: int
    unpacked_keys_max: Callable[[], int] | None
    tunables: Tunables


class Measure(NamedTuple):
    """The metadata of a large value."""

    type: int
    expire_ms: int
    value_bytes: int


class StringLayout(NamedTuple):
    """The records of a string. Each delta, except a final empty one, has a *position* from 0 up to `end`.

    Positions ascend, may have gaps, and stay valid until the key gets a new base or a joined delta. Both change
    `version`, which is a record version that further deltas leave unchanged.
    """

    base_bytes: int
    version: int
    end: int


class LogPosition(NamedTuple):
    """The index and term of a Raft entry."""

    index: int  # type: ignore[assignment]  # shadows the unused tuple.index
    term: int


class SnapshotFile(NamedTuple):
    """One file of a snapshot: the first `length` bytes of `fd` (read with `os.pread`), to be stored as `name`."""

    name: str
    fd: int
    length: int

    def read_for_replica(self, size_bytes: int, offset: int) -> bytes:
        """Reads a chunk for another replica, whose rebuild can use the rest of a table file with a bad sector.

        In any other file that raises `OSError`, because zeros could pass for the end of the data.
        """
        return read_once(self.fd, size_bytes, offset, read_or_zeros if self.name.endswith(".sst") else None)


class Snapshot:
    """An engine's data as a set of open files, as of the Raft entry with this `index`, `term` and timestamp `clock_ms`.
    It owns the descriptors; `close` it after reading them."""

    def __init__(self, index: int, term: int, clock_ms: int, files: list[SnapshotFile]) -> None:
        self.index = index
        self.term = term
        self.clock_ms = clock_ms
        self.files = files

    def close(self) -> None:
        for file in self.files:
            os.close(file.fd)
        self.files = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()


class LargeValueReader(Protocol):
    """A streaming read of one large value. Later writes and merges do not affect it.

    It holds a file open: iterate over it once, to the end, or `close` it.
    """

    type: int
    expire_ms: int
    value_bytes: int

    def __iter__(self) -> Iterator[bytes]:
        """Yields the value in chunks. If it is corrupt, raises `Damaged` instead of yielding the last chunk."""

    def close(self) -> None: ...


class FrozenKey(NamedTuple):
    """One key of a `FrozenView`. The concatenation of `chunks` is the value of a string or, for another type, the
    values of its base and deltas. Reading one chunk takes a bounded time; chunks may be empty."""

    key: bytes
    type: int
    expire_ms: int
    chunks: Iterable[bytes]


class StoredRecord(NamedTuple):
    """A base or a delta as it was written. `field` is its `expire_ms` field, which is negative for a delta, and its
    value is the concatenation of `chunks`."""

    key: bytes
    type: int
    field: int
    value_bytes: int
    chunks: Iterable[bytes]


Row = tuple[bytes, int, int, bytes]
"""A record with its key: key, type (0 for a deletion), `expire_ms` field (negative in a delta) and value."""


class BulkReader(Protocol):
    """Reads many small values in the order of the disk, each as it was when its key was added.

    Add all keys before the first `read`. Entries may be applied, and maintenance may run, between any two calls.
    """

    unread_keys: int

    @property
    def holds_removed_files(self) -> bool:
        """Whether it keeps the disk space of a compacted file from being freed."""

    def add(self, keys: Iterable[bytes]) -> list[bytes]:
        """Returns those of `keys` that it does not take, such as large or absent ones. Raises `OSError`."""

    def read(self, keys_max: int, bytes_max: int) -> tuple[list[Row], list[bytes]]:
        """Reads at least one of the unread keys, and stops when it has reached a limit.

        Returns their rows, and the keys that the caller must read by other means. A string has one row, and any
        other type has its base followed by its deltas. After `Fetcher.on_cold` has raised, call it again.

        Raises `Damaged` without passing it to `on_damage`, because the record may be dead by now.
        """

    def close(self) -> None: ...


class FrozenView(Protocol):
    """A range of buckets as it was at one Raft index. Later writes, merges and closing the engine do not affect it."""

    def __iter__(self) -> Iterator[FrozenKey]:
        """Yields each key, in any order, and may be called only once.

        Reading raises `Damaged` if a record is corrupt, and `OSError` if I/O fails. It may wait through
        `Fetcher.on_cold`, which must not raise. Entries may be applied meanwhile.
        """

    def close(self) -> None:
        """Releases the view. May run in any thread."""


class PendingSync(Protocol):
    """The work that makes all entries up to `index` durable."""

    index: int

    def run(self) -> None:
        """Blocks until the data is on disk. May run in any thread. If it raises `OSError`, the engine has failed."""

    def finish(self) -> None:
        """Releases the files that the sync kept open. `Maintenance.synced_to` calls this."""


class ExpiryIndex(Protocol):
    """Finds keys by their expiry. Hidden keys are included."""

    def due(self, now_ms: int, limit: int) -> list[bytes]:
        """Up to `limit` due keys. A key is returned again until it is deleted.

        The work of a call is bounded, so it may miss due keys in a large index. Later calls then find them.
        """

    def due_in(self, buckets: range, now_ms: int) -> Iterator[list[bytes]]:
        """Yields all due keys of `buckets`, in lists that may be empty and each take a bounded time to find. The
        iterator is valid until the next write."""

    def count_due(self, buckets: range, now_ms: int, check: Callable[[], None]) -> int:
        """The number of keys that `due_in` yields. For a group, this is much faster than listing many due keys. `check`
        is called between steps, and may suspend or raise. Nothing may be written meanwhile."""

    def estimate_due(self, buckets: range, now_ms: int) -> int:
        """The number of due keys in `buckets`. It takes a bounded time, so it may be an estimate if more than 500 keys
        have an expiry. Corruption is passed to `on_damage`, but not raised."""

    def sample(self, sample_size: int, rng: random.Random) -> list[bytes]:
        """`sample_size` distinct keys that have an expiry, or all if there are fewer. See `Reader.sample`."""


class Statistics(Protocol):
    """The position, counts and sizes of an engine, as INFO, the metrics and the limits need them."""

    applied: int
    """The index of the last applied entry."""
    applied_term: int
    clock_ms: int
    """The timestamp of the last applied entry, in milliseconds, as passed to `append`."""
    synced: int
    """The index up to which the data is known to be durable."""
    closed: bool
    has_keys_in_memory: bool
    """Whether all keys are indexed in memory. If not, a lookup may read the disk, and callers must not keep memory in
    proportion to the number of keys either."""
    tunables: Tunables
    """Those of the node. Batches and the keyspace on this engine use them too."""

    @property
    def on_damage(self) -> OnDamage: ...

    # --- counts

    @property
    def bucket_count(self) -> int: ...

    def __len__(self) -> int: ...

    def key_count(self, buckets: range | None = None) -> int:
        """The number of keys in `buckets`, or in all buckets that are not hidden."""

    def bucket_size(self, bucket: int) -> int:
        """The number of keys in one bucket."""

    @property
    def expiring_count(self) -> int:
        """The number of keys that have an expiry, including hidden ones."""

    def expiring_count_in(self, buckets: range) -> int:
        """The number of keys in `buckets` that have an expiry."""

    @property
    def deadlines(self) -> ExpiryIndex:
        """The index of expiries."""

    # --- disk space

    written_bytes: int
    """The bytes that entries have appended since the engine was opened."""

    @property
    def file_count(self) -> int:
        """The number of open data files, and of those that the engine may open without going through its `Disk`."""

    @property
    def file_bytes(self) -> int:
        """The bytes in use in all data files."""

    @property
    def live_bytes(self) -> int:
        """An estimate of the part of `file_bytes` that compaction cannot free."""

    @property
    def reclaiming(self) -> bool:
        """Whether `maintain` has yet to complete a request of `reclaim`."""

    def measure_data(self) -> int:
        """The sum of `stored_bytes` over all keys, including hidden ones.

        After the first call or a clear, each call counts a few milliseconds' worth of the stored keys, and the result
        is too low until all are counted. From then on it is exact. Writes are slower until `stop_measuring_data`.
        """

    @property
    def is_data_measured(self) -> bool:
        """Whether the last result of `measure_data` was exact."""

    def stop_measuring_data(self) -> None:
        """Stops keeping the total of `measure_data` up to date."""

    def stored_bytes(self, key: bytes) -> int:
        """The disk space used by the current records of `key`."""

    def estimate_bytes(self, buckets: Sequence[int]) -> Iterator[int]:
        """Yields numbers that add up to about the `stored_bytes` of all keys in `buckets`. Each takes a bounded time to
        find, and writes are allowed in between. Without `has_keys_in_memory`, it may miss rare large values."""

    # --- memory

    def index_bytes(self, buckets: range | None = None) -> int:
        """The memory used by the key index, or by its part for `buckets`, excluding the keys themselves."""

    @property
    def expiry_index_bytes(self) -> int:
        """The memory used by the table of expiries."""

    def key_index_bytes(self, key: bytes) -> int:
        """The memory used by `key`, including its share of the key index and of the table of expiries."""


class KeyReader(Protocol):
    """Looks up single keys. Where a method takes both a key and a `bucket`, that is the key's own bucket."""

    def has(self, key: bytes, bucket: int) -> bool:
        """Whether `key` is stored, expired or not."""

    def is_live(self, key: bytes, now_ms: int) -> bool:
        """Whether `key` is stored and has not expired at `now_ms`."""

    def stored_expiry(self, key: bytes) -> int | None:
        """The expiry of `key` in milliseconds, even if it has passed; 0 if it has none, and None if it is absent."""

    @property
    def expiry(self) -> Callable[[bytes], int | None]:
        """Maps a key to its expiry in milliseconds; None if it has none or is absent. A write may replace it."""

    def type_of(self, key: bytes) -> int:
        """The type code stored with `key`: 1 for a string, another caller-defined code, or 0 if it is absent."""

    def get(self, key: bytes, bucket: int | None = None) -> Record | None:
        """The value and current expiry of `key`; None if it is absent. For a type other than string, the value is that
        of the base."""

    def find(self, key: bytes, before_read: Callable[[bytes], None] | None = None) -> bytes | Record | Measure | None:
        """Like `get`, but avoids loading large values: it may return their `Measure` instead. A string without expiry
        may be returned as `bytes`.

        If obtaining that metadata needs a read of a record that may be large, `before_read(key)` is called first.
        That callback may let maintenance run, and apply entries that leave the value of `key` unchanged.
        """

    def fingerprint(self, key: bytes) -> bytes:
        """A short checksum of `key` and its contents, equal on all replicas; empty if it is absent. It reads the
        whole value if `key` has deltas."""


class Reader(Statistics, KeyReader, Protocol):
    """Reads and lists the keys of an engine."""

    path: Path
    cache: ReadCache
    """Strings that were read recently. The engine keeps it consistent with writes."""
    bucket_of: Callable[[bytes], int]
    hidden: range

    @property
    def group_of(self) -> Callable[[bytes], range]:
        """Maps a key to the group that contains its bucket."""

    # --- cold reads

    fetcher: Fetcher
    reads_when_writing: bool
    """Whether `Writer.append` reads the stored records of the keys that it writes."""

    def fetch(self, key: bytes) -> None:
        """Makes the cold reads that reading the value of `key` would make, without copying a large value."""

    def begin_fetch(self, key: bytes) -> Fetch | None:
        """A shortcut that starts the first fetch for a small value, without the cost of unwinding a read. None does not
        mean that `key` is cached."""

    def fetch_for_write(self, key: bytes) -> None:
        """Makes the cold reads that checking whether `key` exists, or appending a record for it, would make."""

    # --- reading one key

    def __contains__(self, key: bytes) -> bool: ...

    def get_plain(
        self, bucket: int, key: bytes, now_ms: Callable[[], int] = end_of_time
    ) -> bytes | Literal[False] | None:
        """A shortcut for GET: the value of a short or medium string (`respkv.storage.cache`), which it caches, or None
        if `key` is absent. False if the string has expired by the clock `now_ms`, or the caller has to use `get`."""

    def measure(self, key: bytes, bucket: int) -> Measure | None:
        """The metadata of `key` if its value is large (`Tunables.large_string_bytes`), otherwise None."""

    def is_short(self, key: bytes) -> bool:
        """Whether `key` is stored as a single record of less than 4 KiB. False if the lookup is cold, or corrupt."""

    def read_long(self, key: bytes, bucket: int, value_bytes_min: int) -> LargeValueReader | None:
        """Starts a streaming read of `key`. Returns None if the value is smaller than `value_bytes_min`, if it is a
        single record of less than 4 KiB, or if it has deltas and is not a string."""

    def base(self, key: bytes, bucket: int) -> Record | None:
        """The base record of `key`, without its deltas; None if it is absent."""

    def versions(self, key: bytes, bucket: int) -> list[Record]:
        """The base record of `key` and its deltas, oldest first; empty if `key` is absent or a string."""

    def deltas_of(self, key: bytes) -> list[bytes]:
        """The values of the deltas of `key`, oldest first."""

    def sizes_of_deltas(self, key: bytes) -> list[int]:
        """The lengths of the values of the deltas of `key`, newest first."""

    def has_deltas(self, key: bytes) -> bool:
        """Whether `key` is stored as more than one record."""

    # --- reading parts of a stored string

    def string_layout(self, key: bytes) -> StringLayout: ...

    def read_deltas(self, key: bytes, position: int) -> tuple[dict[int, bytes], int]:
        """The values of the deltas from `position` on, by position, and the position at which to continue. It stops
        once it has `Tunables.value_chunk_bytes`."""

    def read_parts(self, key: bytes, bounds: Mapping[int, tuple[int, int]]) -> dict[int, bytes]:
        """Reads one range of the value of each of some records. `bounds` has its start and stop, by position.

        An engine may have to verify a whole record first. It does so once, and `find` does it for the base.
        """

    # --- detecting changes

    def record_version(self, key: bytes) -> int | None:
        """The version of the newest record of `key`; None if it is absent."""

    def live_version(self, key: bytes, now_ms: int) -> int | None:
        """Like `record_version`, but also None if `key` has expired at `now_ms`."""

    def value_version(self, key: bytes) -> int | None:
        """Like `record_version`, but a delta that changes only the expiry of a base leaves it unchanged."""

    def base_version(self, key: bytes) -> int | None:
        """Like `record_version`, but no delta changes it."""

    def appended_versions(self) -> Container[int]:
        """Returns a container for testing whether the last applied entry wrote a value: it holds the `value_version` of
        each base record of that entry, and no version from any other entry."""

    def mark_time(self) -> None:
        """Records that everything applied so far was written at or before the timestamp of the last applied entry, for
        the estimates of `written_ms`. Call it about once a second."""

    def written_ms(self, keys: Iterable[bytes]) -> list[int]:
        """For each of `keys`, which must be stored, a time at or after its last write (see `mark_time`)."""

    # --- listing and sampling keys

    def __iter__(self) -> Iterator[bytes]:
        """Yields the keys. Writes are allowed meanwhile; a key that is stored throughout is yielded exactly once."""

    def keys_in(self, bucket: int) -> list[bytes]:
        """A copy of the keys in one bucket."""

    def scan(self, buckets: range, first_hash: int = 0, joined_max: int = 0) -> Iterator[tuple[int, Collection[bytes]]]:
        """Yields the number and the keys of each of `buckets` that is not empty, in order. A large bucket is yielded in
        several parts of at most `SCAN_KEYS_MAX` keys, which are ascending ranges of key hashes (`hash_of`). Keys whose
        hash is below `first_hash` may be skipped, so that a scan of one large bucket resumes without starting over.

        Up to `joined_max` keys of the first buckets may instead be yielded in parts that span several whole buckets,
        which is faster if those are nearly empty. Such a part has the number of the last bucket that it spans.

        The keys are valid until the next write. The scan may continue after a write: a key that is stored throughout is
        yielded exactly once.
        """

    def live_keys(
        self, buckets: range, now_ms: int, rng: random.Random, check: Callable[[], None]
    ) -> Iterator[list[bytes]]:
        """Yields the keys of the group `buckets` that have not expired, from a random place on, and skips the others in
        bulk. `check` is that of `ExpiryIndex.count_due`. The iterator is valid until the next write."""

    def key_at(self, buckets: range, position: int) -> bytes:
        """The key at `position`, from 0 to `key_count(buckets) - 1`, in an order that holds until the next write.

        In a bucket of more than `SCAN_KEYS_MAX` keys, positions may be approximate: a few keys then have two, or none.
        """

    def sample(self, buckets: range, sample_size: int, rng: random.Random) -> list[bytes]:
        """`sample_size` distinct keys of `buckets`, or all if there are fewer. Every key is about equally likely,
        however the keys are distributed over the buckets."""

    def in_disk_order(self, buckets: range) -> Iterator[bytes]:
        """Yields the keys of `buckets` in an order in which reading their values reads the disk sequentially. It may
        block to sort them. The iterator is valid until the next write."""

    def expiring(self, buckets: range) -> Iterator[bytes]:
        """Yields the keys of `buckets` that have an expiry. The iterator is valid until the next write."""

    # --- point-in-time copies

    def freeze(self, buckets: range) -> FrozenView:
        """A view of the current keys of `buckets`, including hidden and expired ones. It reads no values yet, and
        copies no index entries. Raises `OSError`."""

    def bulk_reader(self) -> BulkReader | None:
        """A new `BulkReader`; None if the order of `scan` is already that of the disk."""

    def snapshot(self) -> Snapshot:
        """The current state as open files, copies of which form a directory that can be opened. Raises `OSError`."""


class ReplacementListener(Protocol):
    """Learns which keys of the record `types` an entry deletes or gives a new base. Clears are not reported."""

    types: Container[int]

    def before_replacing(self, new_types: dict[bytes, int], columns: Columns) -> None:
        """Takes the new type of each such key, or 0 if `columns` deletes it. The old values can still be read."""


class Writer(Reader, Protocol):
    """Applies Raft entries to an engine."""

    replacement_listener: ReplacementListener | None
    """Used only with `reads_when_writing`. `fetch_for_write` then also fetches the values of the listener's types."""

    def append(
        self, index: int, term: int, clock_ms: int, columns: Columns, written: Mapping[bytes, object] = ...
    ) -> None:
        """Atomically applies `columns`, the encoded records of the Raft entry with this `index`, `term` and timestamp
        `clock_ms`. `written` maps keys to their new values, so that cached keys need not be evicted.

        Raises:
            ValueError: `index` is not above `applied`.
            OSError: the write failed. Nothing was applied, and later writes raise `Failed`.
        """

    def append_in_slices(
        self, index: int, term: int, clock_ms: int, columns: Columns, body: Iterable[bytes | memoryview | LargeRecord]
    ) -> Iterator[Callable[[], None]]:
        """Like `append`, for a large entry whose records are the concatenation of `body`.

        Yields jobs, each of which must be run, in any thread, before the iterator is resumed. The entry becomes visible
        when the iterator ends; no other write is allowed until then. If a job raises, call `fail`.
        """


class Maintenance(Statistics, Protocol):
    """Drives the background work of an engine: syncs, compaction and verification."""

    segment_bytes: int
    """The target size of a data file."""
    merge_dead_ratio: float
    """The fraction of overwritten or deleted bytes above which a data file is compacted."""
    reserve_bytes: int
    """The disk space that maintenance must leave free."""
    is_busy: bool
    """Set by the caller under heavy write load: compacting the newest data is then postponed."""

    def sync_point(self) -> PendingSync:
        """Prepares a sync of everything applied so far. Call its `run`, then pass it to `synced_to`."""

    def synced_to(self, point: PendingSync) -> None:
        """Advances `synced` after `point.run` has returned."""

    def maintain(self) -> Iterator[Callable[[], None] | None]:
        """Does the background work that is due, in slices of about 2 ms. The iterator may be dropped at any yield.

        Yields None between slices, or a blocking job that must be run, in any thread, before the iterator is resumed.
        """

    def reclaim(self, *, wholly: bool = False) -> None:
        """Asks `maintain` to compact even for a small gain: once or, with `wholly`, while there is such a gain."""

    def rewrite(self) -> Rewrite:
        """Asks `maintain` to remove every record that is dead now. An earlier request may then never end."""

    def verify(self) -> Iterator[Callable[[], None] | None]:
        """Verifies the checksums of all data, in slices like `maintain`. Raises `Damaged` if any of it is corrupt.

        A marker is not corrupt, but its key is passed to `on_damage`.
        """

    @property
    def corrupt_files(self) -> list[Path]:
        """The corrupt files that `maintain` will repair. It passes their unreadable keys to `on_damage`, and rewrites
        a file once those keys have been overwritten or deleted."""


class Engine(Writer, Maintenance, Protocol):
    """An open storage engine, for the code that opens, converts, replaces and closes it."""

    is_loading: bool
    """Set by the caller while it writes records that belong to no entry: `append` may then repeat the index
    `applied`."""

    def start_fetching(self, pool: Pool, wake: Callable[[], None]) -> None:
        """Lets cold reads use `pool`, until the engine is closed. `wake` is called whenever a fetch has ended."""

    def limit_caches(self, cache_bytes: int) -> None:
        """Changes the `cache_bytes` of `EngineOptions`, and evicts what exceeds it."""

    def export(self) -> Iterator[StoredRecord]:
        """Yields the records of all keys, including hidden and expired ones: each base, followed by its deltas.
        Appending them to an empty engine reproduces the data. The iterator is valid until the next write."""

    def stored_records(self, key: bytes) -> list[Record]:
        """The base and the deltas of `key`, as they were written; none if it is absent. Raises `Damaged`."""

    def checksums(self, key: bytes) -> bytes:
        """What a marker for the stored `key` says about its records (`respkv.storage.unreadable`); empty if unknown."""

    def salvage(self) -> Iterator[list[StoredRecord]]:
        """Works like `export` on corrupt data, and yields the records of one key at a time.

        It yields a marker for an unreadable key, and omits the keys that it cannot list. It may run in any thread, but
        no entry may be applied and no maintenance may run meanwhile.
        """

    def move_to(self, path: Path) -> None:
        """Moves the files of this newly opened engine to the directory `path`, and replaces the data there.

        `path` must be on the same file system and must not be open. The replacement is atomic: after a crash or an
        `OSError`, `path` opens with either the old or the new data. The engine stays open.
        """

    def fail(self) -> None:
        """Marks the engine as failed: writes raise `Failed`, and `close` does not sync."""

    def close(self) -> None:
        """Syncs and closes the engine. May be called more than once.

        It never raises `Damaged`: corruption may prevent the sync, and then `synced` stays below `applied`.
        """

    def free_index(self) -> Iterator[None]:
        """Empties a closed engine's index of keys and its caches. It yields after each slice of a few milliseconds."""

    def __enter__(self) -> Self: ...

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None: ...
