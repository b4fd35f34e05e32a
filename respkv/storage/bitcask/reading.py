"""Reading an open log by key: values as a whole, and long ones piece by piece with the caller's other work in between.

Every record is verified before anything of it becomes an answer; only what lies in the tail
(`respkv.storage.bitcask.tail`) was never away from memory.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Literal

from respkv.fileio.checksum import crc32
from respkv.fileio.disk import Disk
from respkv.fileio.reader import Read
from respkv.storage import record
from respkv.storage.bitcask import chain
from respkv.storage.bitcask.chain import CHAIN_MIN, links
from respkv.storage.bitcask.datafile import DataFile
from respkv.storage.bitcask.keydir import NUMBER_SHIFT, OFFSET_MASK, Keydir, offset_of
from respkv.storage.bitcask.tail import Tail
from respkv.storage.cache import ReadCache
from respkv.storage.columns import OFFSET_SHIFT, SIZE_MASK
from respkv.storage.delta import BadDelta, Piece, changed, combine, expiry_of, length_of
from respkv.storage.engine import LONG_BYTES, Measure
from respkv.storage.errors import Damaged, Failed
from respkv.storage.record import HEADER_BYTES, OVERHEAD_BYTES, STRING, TRAILER_BYTES, Record

_PIECE_BYTES = 1 << 20
_MEASURED_MAX = 1000
_CRC_RESIDUE = record.CRC_RESIDUE


class Reader:
    """What the keydir and the files answer. `Bitcask` adds writing."""

    def __init__(self, path: Path, keydir: Keydir, disk: Disk, cache_bytes: int) -> None:
        self.path = path
        self.disk = disk
        self._read = disk.read
        self._keydir = keydir
        self.hidden = keydir.hidden
        self.buckets: list[dict[bytes, int]] = keydir.buckets
        self.expires: dict[bytes, int] = keydir.expires
        self.bucket_of = keydir.bucket_of
        self.group_of = keydir.group_of
        self.numbered: list[DataFile | None] = []
        """By the file number of a location; None once no location has it any more."""
        self.cache = ReadCache(cache_bytes - cache_bytes // 3)
        """Strings that need not be read."""
        self._at_hand, self._keep = self.cache.at_hand, self.cache.add
        self._tail = Tail(cache_bytes // 3)
        self._measured: dict[int, tuple[int, int]] = {}  # type and length of the value at a location, once verified
        self.closed = False
        self.on_damage: Callable[[Damaged], None] = lambda _: None
        """Told of each damaged record that a reader met, before it is raised."""

    def get_plain(self, bucket: int, key: bytes) -> bytes | Literal[False] | None:
        """The value of a string that does not expire: the short way for the common case.

        None when `key` is absent; False when it is something else, or large (then ask `get`). Raises `Damaged`.
        """
        value = self._at_hand(key)
        if value is not None:
            return value if isinstance(value, bytes) else False
        location = self.buckets[bucket].get(key)
        if location is None:
            return None
        if location & SIZE_MASK == SIZE_MASK or key in self.expires:
            return False
        found = self._find_short(location, key)
        return found if isinstance(found, bytes) else False

    def is_short(self, key: bytes) -> bool:
        """Whether what is stored under `key` is a single record of less than 4 KiB."""
        return self.buckets[self.bucket_of(key)].get(key, SIZE_MASK) & SIZE_MASK < SIZE_MASK

    def find(self, key: bytes) -> bytes | Record | Measure | None:
        """What is stored under `key`, expired or not: the value of a string that does not expire, the `Measure` of a
        long value, the record of any other (and of a string whose key is very long); None when it is absent. Raises
        `Damaged`."""
        value = self._at_hand(key)
        if value is not None:
            return value if isinstance(value, bytes) else Record(STRING, *value)
        bucket = self.bucket_of(key)
        location = self.buckets[bucket].get(key)
        if location is None:
            return None
        if location >= CHAIN_MIN:
            location = chain.base_of(location)
        if location & SIZE_MASK == SIZE_MASK:
            return self.measure(key, bucket) or self.get(key, bucket)
        return self._find_short(location, key)

    def _find_short(self, location: int, key: bytes) -> bytes | Record:
        """As `find`, for a key whose value is in the one record at `location`, which is shorter than `SIZE_MASK`."""
        data = self._read_short(location, key)
        value, expire_ms = data[HEADER_BYTES + len(key) : -TRAILER_BYTES], self.expires.get(key, 0)
        if data[0] == STRING:
            self._keep(key, (expire_ms, value) if expire_ms else value)
        return Record(data[0], expire_ms, value) if expire_ms or data[0] != STRING else value

    def type_of(self, key: bytes) -> int:
        """The type of what is stored under `key`, expired or not; 0 when it is absent. Raises `Damaged`."""
        place = self.buckets[self.bucket_of(key)].get(key)
        if place is None:
            return 0
        return STRING if self._at_hand(key) is not None else self._measure_at(links(place)[-1], key)[0]

    def get(self, key: bytes, bucket: int | None = None) -> Record | None:
        """What is stored under `key`, expired or not; None when it is absent. Raises `Damaged`."""
        place = self.buckets[self.bucket_of(key) if bucket is None else bucket].get(key)
        if place is None:
            return None
        if place < CHAIN_MIN:
            return self._record_at(place, key)
        base, *deltas = [self._record_at(link, key) for link in reversed(links(place))]
        if base.type != STRING:  # what the deltas say is the caller's business: `versions`
            return base._replace(expire_ms=expiry_of(deltas[-1].expire_ms))
        length, pieces = self._combine(place, len(base.value), deltas)
        value = b"".join(changed([base.value], length, pieces))
        return Record(base.type, expiry_of(deltas[-1].expire_ms), value)

    def base(self, key: bytes, bucket: int) -> Record | None:
        """What is stored under `key` without its deltas; None when it is absent. Raises `Damaged`."""
        place = self.buckets[bucket].get(key)
        return None if place is None else self._record_at(links(place)[-1], key)

    def versions(self, key: bytes, bucket: int) -> list[Record]:
        """The base of what is stored under `key`, and the deltas since, in order; none when it is absent or a string.
        Raises `Damaged`."""
        place = self.buckets[bucket].get(key)
        if place is None:
            return []
        *deltas, base = links(place)
        if base & SIZE_MASK == SIZE_MASK and self._measure_at(base, key)[0] == STRING:
            return []
        found = self._record_at(base, key)
        return [] if found.type == STRING else [found, *[self._record_at(link, key) for link in reversed(deltas)]]

    def _read_short(self, location: int, key: bytes) -> bytes:
        """The record of `key` at `location`, which is shorter than `SIZE_MASK`, as it was written."""
        size, tail = location & SIZE_MASK, self._tail
        if tail.least <= location < tail.end:
            at = location >> OFFSET_SHIFT & tail.mask
            data = tail.ring[at : at + size]
            if len(data) == size:
                return data
        try:
            file = self.numbered[location >> NUMBER_SHIFT]
            data = self._read(file.fd, size, location >> OFFSET_SHIFT & OFFSET_MASK)  # type: ignore[union-attr]
        except OSError as error:
            raise self._damage(location, error) from error
        if crc32(data) != _CRC_RESIDUE or not data.startswith(key, 17):
            raise self._damage(location)
        return data

    def _record_at(self, location: int, key: bytes) -> Record:
        """One record, which must be whole and that of `key`."""
        if location & SIZE_MASK < SIZE_MASK:
            found = record.contents(self._read_short(location, key), key)
        else:
            found = self._read_large(location, key)
        if found is None:
            raise self._damage(location)
        return found

    def _read_large(self, location: int, key: bytes) -> Record | None:
        """As `record.contents`, of a record whose size the location does not tell; None also if it is not intact."""
        file = self._file_of(location)
        try:
            found = record.read(file.contents(ahead_bytes=0), offset_of(location), file.size)
        except Damaged as error:
            raise self._damage(location, error) from error
        return found[1] if found is not None and found[0] == key else None

    def _combine(self, place: int, base_bytes: int, deltas: list[Record]) -> tuple[int, list[Piece]]:
        """`combine` for the deltas of the chain `place`."""
        try:
            return combine(base_bytes, [delta.value for delta in deltas])
        except BadDelta as bad:
            raise self._damage(links(place)[-2 - bad.position], bad) from bad

    def deltas_of(self, key: bytes) -> list[bytes]:
        """The values of the deltas that `key` has, in order."""
        place = self.buckets[self.bucket_of(key)].get(key, 0)
        return [self._record_at(link, key).value for link in reversed(links(place)[:-1])]

    def sizes_of_deltas(self, key: bytes) -> list[int]:
        """How long these values are, the last one first."""
        place = self.buckets[self.bucket_of(key)].get(key, 0)
        return [self._measure_at(link, key)[1] for link in links(place)[:-1]]

    def measure(self, key: bytes, bucket: int) -> Measure | None:
        """What there is to know of a value without reading it, if it is at least `LONG_BYTES` long; None if not."""
        place = self.buckets[bucket].get(key, 0)
        if place & SIZE_MASK < min(SIZE_MASK, LONG_BYTES + OVERHEAD_BYTES + len(key)):
            return None
        *deltas, base = links(place)
        record_type, value_bytes = self._measure_at(base, key)
        if record_type == STRING:
            value_bytes = self._length_by(deltas, key) or value_bytes
        return Measure(record_type, self.expires.get(key, 0), value_bytes) if value_bytes >= LONG_BYTES else None

    def _measure_at(self, location: int, key: bytes) -> tuple[int, int]:
        """Type and length of the value in one record. Those of a long one are kept: only all of it verifies them."""
        found = self._measured.get(location)
        if found is None:
            one = self._record_at(location, key)
            found = one.type, len(one.value)
            if location & SIZE_MASK == SIZE_MASK:
                if len(self._measured) >= _MEASURED_MAX:
                    self._measured.clear()
                self._measured[location] = found
        return found

    def stored_bytes(self, key: bytes) -> int:
        """What the records in use of `key` take in the files; 0 if it is absent."""
        place, total = self.buckets[self.bucket_of(key)].get(key), 0
        for location in () if place is None else links(place):
            size = location & SIZE_MASK
            if size == SIZE_MASK:
                size = record.size_at(self._file_of(location).contents(ahead_bytes=0), offset_of(location))
            total += size
        return total

    def _length_by(self, deltas: list[int], key: bytes) -> int:
        """How long the value is with these deltas, the newest first; 0 if they do not say."""
        values = (self._record_at(delta, key).value for delta in deltas)
        return next((length_of(value) for value in values if value), 0)

    def fingerprint(self, key: bytes) -> bytes:
        """What is stored under `key` in a few bytes, the same in every log that has it; empty when it is absent."""
        place = self.buckets[self.bucket_of(key)].get(key)
        if place is None:
            return b""
        if place >= CHAIN_MIN:  # another log may have the same string as a whole, or in other parts
            found = self.get(key)
            if found is not None and found.type != STRING:
                values = [each.value for each in self.versions(key, self.bucket_of(key))]
                found = found._replace(value=b"".join(values))
            return record.fingerprint_of(key, found)
        try:
            return record.fingerprint_at(self._file_of(place).contents(ahead_bytes=0), offset_of(place))
        except Damaged as error:
            raise self._damage(place, error) from error

    def read_long(self, key: bytes, bucket: int, value_bytes_min: int) -> LongRead | None:
        """What is stored under `key` if its value is at least so long, to be read piece by piece; None if not, and for
        what is no string and has changed in part."""
        place = self.buckets[bucket].get(key, 0)
        if place & SIZE_MASK < SIZE_MASK:
            return None
        *links_of_deltas, base = links(place)
        file, offset = self._file_of(base), offset_of(base)
        damaged = partial(self._damage_of, file, offset)
        try:
            record_type, expire_ms, _, value_bytes = record.header_at(file.contents(ahead_bytes=0), offset)
        except Damaged as error:
            raise damaged(error) from error
        if links_of_deltas and record_type != STRING:
            return None
        if (self._length_by(links_of_deltas, key) or value_bytes) < value_bytes_min:
            return None
        deltas = [self._record_at(link, key) for link in reversed(links_of_deltas)]
        if deltas:
            expire_ms = expiry_of(deltas[-1].expire_ms)
        changes = self._combine(place, value_bytes, deltas)
        return LongRead(file.path, offset, key, record_type, expire_ms, value_bytes, changes, damaged, self._read)

    def _file_of(self, location: int) -> DataFile:
        file = self.numbered[location >> NUMBER_SHIFT]
        assert file is not None
        return file

    def _damage(self, location: int, error: OSError | Damaged | BadDelta | None = None) -> Damaged:
        self._check_open()
        return self._damage_of(self._file_of(location), offset_of(location), error)

    def _damage_of(self, file: DataFile, offset: int, error: OSError | Damaged | BadDelta | None = None) -> Damaged:
        """What is met in a file that has been closed by now, or merged, is the reader's alone."""
        reason = "a record that is in use " + ("is not intact" if error is None else f"cannot be read: {error}")
        damaged = Damaged(file.path, offset, reason)
        if not (self.closed or file.retired):
            self.on_damage(damaged)
        return damaged

    def _check_open(self) -> None:
        if self.closed:
            raise Failed(f"{self.path} is closed")

    def __contains__(self, key: bytes) -> bool:
        return key in self.buckets[self.bucket_of(key)]

    def __iter__(self) -> Iterator[bytes]:
        """Every key, bucket by bucket. Writing meanwhile is allowed: a key is seen if it stays in place throughout."""
        return iter(self._keydir)

    def keys_in(self, bucket: int) -> list[bytes]:
        """The keys in a bucket, as they are now."""
        return list(self.buckets[bucket])


class LongRead:
    """The value of one key as it was when this was made; overwriting, deleting and merging do not change it.

    Iterate over it once, to the end or until the iterator is closed: it has the file open.

    Attributes:
        type, expire_ms, value_bytes: of the whole value.
    """

    def __init__(
        self,
        path: Path,
        offset: int,
        key: bytes,
        type: int,
        expire_ms: int,
        base_bytes: int,
        changes: tuple[int, list[Piece]],
        damaged: Callable[[OSError | None], Damaged],
        read: Read,
    ) -> None:
        self.type = type
        self.expire_ms = expire_ms
        self.value_bytes, self._pieces = changes
        self._base_bytes = base_bytes
        self._damaged = damaged
        self._read = read
        self._offset = offset
        self._key = key
        self._fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)

    def __iter__(self) -> Iterator[bytes]:
        """Yields the value in pieces; raises `Damaged` in place of the last one if the record is not intact."""
        return changed(self._base(), self.value_bytes, self._pieces)

    def _base(self) -> Iterator[bytes]:
        """The value without its deltas."""
        try:
            at = self._offset + HEADER_BYTES + len(self._key)
            head = self._read(self._fd, at - self._offset, self._offset)
            crc, end = crc32(head), at + self._base_bytes
            while at < end:
                piece = self._read(self._fd, min(_PIECE_BYTES, end - at), at)
                crc, at = crc32(piece, crc), at + len(piece)
                if not piece or (at == end and not self._is_intact(crc, head, end)):
                    raise self._damaged(None)
                yield piece
        except OSError as error:
            raise self._damaged(error) from error
        finally:
            self.close()

    def _is_intact(self, crc: int, head: bytes, end: int) -> bool:
        trailer = self._read(self._fd, TRAILER_BYTES, end)
        return head[HEADER_BYTES:] == self._key and trailer == crc.to_bytes(TRAILER_BYTES, "little")

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1
