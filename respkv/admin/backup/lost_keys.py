"""Keeps the archived values of lost keys when their slots move to another shard.

A migration copies a lost key or page as a marker, so the target shard's log never has its value. The replayed source
shard still has it, because corruption on a node changes no log entry. The value is taken at the handover, when the
source has applied its last write to the slot and the target has applied none, so it cannot be outdated. If the source
cannot supply it, the marker stays, and reading it fails.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import suppress
from hashlib import blake2b
from itertools import permutations

from respkv.keyspace.collections.shifting import shifted_row
from respkv.keyspace.collections.tree import collection_id_and_last, with_collection_id
from respkv.keyspace.slots import load_slot_record, slot_of_stored
from respkv.keyspace.system import (
    COLLECTION_ID_BYTES,
    INTENT_KEY,
    PAGES_BUCKET,
    TYPE,
    page_key,
    parse_page_key,
    timer_key,
)
from respkv.keyspace.values import TREE_FLAG
from respkv.shard.protocol.cross_shard import decode_intent
from respkv.shard.protocol.entry import columns_of, rows_of
from respkv.storage.engine import Engine
from respkv.storage.errors import Damaged
from respkv.storage.record import MARKER, MARKER_VALUE, Columns, Record
from respkv.storage.unreadable import is_readable, records_of, replace


class LostKeys:
    """Tracks the markers that each shard has staged since its last handover."""

    def __init__(self) -> None:
        self._staged: defaultdict[int, set[bytes]] = defaultdict(set)

    def note(self, shard: int, columns: Columns) -> None:
        """Takes the records that `shard` applies."""
        for row in rows_of(columns) if columns.fields and MARKER_VALUE in columns.records else ():
            if row.encoded[0] == MARKER:
                self._staged[shard].add(row.key)
            elif row.key == INTENT_KEY and row.value:
                self.note(shard, columns_of([decode_intent(row.value).writes]))

    def hand_over(self, engines: Mapping[int, Engine]) -> None:
        """Replaces the staged markers. `engines` has the shards whose last applied records are one handover."""
        staged = {shard: self._staged.pop(shard, set()) for shard in engines}
        for (_, source), (shard, target) in permutations(engines.items(), 2):
            released = load_slot_record(source)
            moved = released.dropping - load_slot_record(target).hidden
            for key in sorted(staged[shard]):
                with suppress(Damaged):
                    if not is_readable(target, key) and slot_of_stored(owner := _owner_of(target, key)) in moved:
                        copies = _value(source, key, released.epoch) if key == owner else _page(source, target, key)
                        shift_ms = _shift_ms(source, target, owner)
                        for name, records in copies:
                            if records:
                                replace(target, {name: [_shifted(name, each, shift_ms) for each in records]})


def _shift_ms(source: Engine, target: Engine, key: bytes) -> int:
    """Returns what the migration has added to the expiries of a key. Its marker and its timer show that."""
    for each in (key, timer_key(key)):
        if (before_ms := source.stored_expiry(each)) and (after_ms := target.stored_expiry(each)):
            return after_ms - before_ms
    return 0


def _shifted(key: bytes, record: Record, shift_ms: int) -> Record:
    return Record(*shifted_row((key, *record), shift_ms)[1:]) if shift_ms else record


def _owner_of(engine: Engine, key: bytes) -> bytes:
    """Returns the key of a page's collection, or else `key`."""
    is_page = engine.bucket_of(key) == PAGES_BUCKET
    name_page = engine.get(page_key(parse_page_key(key)[0], 0), PAGES_BUCKET) if is_page else None
    return key if name_page is None else name_page.value


def _collection_id(records: list[Record]) -> bytes | None:
    is_root = records and records[0].type & TREE_FLAG and records[0].type != TYPE
    return collection_id_and_last(records)[0] if is_root else None


def _page(source: Engine, target: Engine, key: bytes) -> Iterator[tuple[bytes, list[Record]]]:
    """Yields the records of a page, unless it is an orphan. A migration changes its collection id, not its number."""
    owner, (staged_id, number) = _owner_of(target, key), parse_page_key(key)
    source_id = _collection_id(records_of(source, owner))
    if source_id is not None and _collection_id(records_of(target, owner)) == staged_id:
        yield key, records_of(source, page_key(source_id, number))


def _value(source: Engine, key: bytes, epoch: int) -> Iterator[tuple[bytes, list[Record]]]:
    """Yields the records of a key, preceded by its pages, which a migration cannot find behind a lost root page."""
    records = records_of(source, key)
    if (source_id := _collection_id(records)) is not None:
        # The target may have had the collection before, and its log may yet sweep the pages with the old id.
        new_id = blake2b(b"%b %d" % (source_id, epoch), digest_size=COLLECTION_ID_BYTES).digest()
        for page in source.keys_in(PAGES_BUCKET):
            collection_id, number = parse_page_key(page)
            if collection_id == source_id:
                yield page_key(new_id, number), records_of(source, page)
        records = [records[0]._replace(value=with_collection_id(records[0].value, new_id)), *records[1:]]
    yield key, records
