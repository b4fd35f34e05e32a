"""Finds the edit of a stream and its consumer groups, from the rows of the written pages.

XCLAIM needs the entry that becomes pending. So entries are added first and removed last, and one that was added and
removed within the update is added as a placeholder.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import Any, Final

from respkv.admin.standby.edits import Side
from respkv.admin.transfer.splitting import Command, in_batches
from respkv.commands.streams.stream_ids import format_id
from respkv.keyspace.collections.rows import ID_MIN
from respkv.keyspace.collections.streams import CONSUMER, ID_MAX, PENDING, Group, Pending, StreamValue

_PLACEHOLDER: Final = b"placeholder"


class StreamEdit:
    """Edits the stream `name`, or creates it if there is no `before`.

    Attributes:
        is_possible: false if commands cannot make the change, as after XSETID has lowered the last id.
    """

    def __init__(self, name: bytes, before: Side | None, after: Side) -> None:
        assert isinstance(after.value, StreamValue)
        self._name, self._stream = name, after.value
        old = before.value if before and isinstance(before.value, StreamValue) else None
        self._is_new = old is None
        self._old_groups = {group.number: group for group in old.groups()} if old is not None else {}
        self._groups = {group.number: group for group in self._stream.groups()}
        old_entries, entries = _rows(before, 0), _rows(after, 0)
        self._old_rows, self._rows = _rows(before, 1), _rows(after, 1)
        self._added = {key: fields for key, fields in entries.items() if old_entries.get(key) != fields}
        changed = (key for key, row in self._rows.items() if self._old_rows.get(key) != row)
        self._claimed = [key for key in changed if key[:1] == PENDING]
        ids = {key[5:] for key in self._claimed} - entries.keys() - old_entries.keys()
        absent = {entry_id for entry_id in ids if self._stream.entry(entry_id) is None}
        self._added |= {entry_id: [_PLACEHOLDER, b""] for entry_id in absent}
        self._removed = (old_entries.keys() - entries.keys()) | absent
        self.is_possible = old is None or (
            self._stream.last_id >= old.last_id and all(entry_id > old.last_id for entry_id in self._added)
        )

    def __iter__(self) -> Iterator[Command]:
        name, stream = self._name, self._stream
        if self._is_new and not self._added:
            yield "XGROUP", "CREATE", name, _PLACEHOLDER, "0", "MKSTREAM"
            yield "XGROUP", "DESTROY", name, _PLACEHOLDER
        for entry_id, fields in sorted(self._added.items()):
            yield "XADD", name, format_id(entry_id), *fields
        yield from self._edit_groups()
        yield from self._remove_entries()
        deleted_id = min(stream.max_deleted_id, stream.last_id)
        deleted = ("MAXDELETEDID", format_id(deleted_id)) if deleted_id != ID_MIN else ()
        if (highest := max(self._removed, default=ID_MIN)) > stream.last_id and len(stream):
            # Redis refuses a last id below the greatest deleted id, which XDEL has just raised.
            yield "XSETID", name, format_id(highest), "MAXDELETEDID", "0-1"
        yield "XSETID", name, format_id(stream.last_id), "ENTRIESADDED", stream.entries_added, *deleted
        for number, group in self._groups.items():
            # Redis cannot load a snapshot in which a group has read more entries than were added.
            read = -1 if group.entries_read is None else min(group.entries_read, stream.entries_added)
            if group != self._old_groups.get(number) or read < (group.entries_read or -1):
                yield "XGROUP", "SETID", name, group.name, format_id(group.last_id), "ENTRIESREAD", read

    def _edit_groups(self) -> Iterator[Command]:
        name, gone = self._name, self._old_rows.keys() - self._rows.keys()
        for number in self._old_groups.keys() - self._groups.keys():
            yield "XGROUP", "DESTROY", name, self._old_groups[number].name
        for number in self._groups.keys() - self._old_groups.keys():
            yield "XGROUP", "CREATE", name, self._groups[number].name, "0"
        for group, consumers in self._by_group(self._rows.keys() - self._old_rows.keys(), CONSUMER):
            yield from (("XGROUP", "CREATECONSUMER", name, group.name, consumer) for consumer in consumers)
        for group, ids in self._by_group(gone, PENDING):
            yield from in_batches(("XACK", name, group.name), zip(map(format_id, ids)))
        yield from self._claim()
        for group, consumers in self._by_group(gone, CONSUMER):
            yield from (("XGROUP", "DELCONSUMER", name, group.name, consumer) for consumer in consumers)

    def _by_group(self, keys: set[bytes], kind: bytes) -> Iterator[tuple[Group, list[bytes]]]:
        """Yields the consumers or pending ids among the row `keys`, for each group that still exists."""
        found = defaultdict(list)
        for key in sorted(key for key in keys if key[:1] == kind):
            found[int.from_bytes(key[1:5])].append(key[5:])
        return ((self._groups[number], rest) for number, rest in found.items() if number in self._groups)

    def _claim(self) -> Iterator[Command]:
        deliveries = defaultdict(list)  # one XREADGROUP gives many entries the same row
        for key in self._claimed:
            deliveries[int.from_bytes(key[1:5]), Pending(b"", *self._rows[key])].append(format_id(key[5:]))
        for (number, pending), all_ids in deliveries.items():
            group, options = self._groups[number].name, ("RETRYCOUNT", pending.deliveries, "FORCE")
            for ids in in_batches((), zip(all_ids)):
                if pending.is_free:
                    yield "XNACK", self._name, group, "FAIL", "IDS", len(ids), *ids, *options
                else:
                    time = "TIME", pending.delivered_ms
                    yield "XCLAIM", self._name, group, pending.consumer, 0, *ids, *time, *options, "JUSTID"

    def _remove_entries(self) -> Iterator[Command]:
        first = next(self._stream.entries(), None)
        first_id = ID_MAX if first is None else first.id
        if self._removed and min(self._removed) <= first_id:
            yield "XTRIM", self._name, *(("MAXLEN", 0) if first is None else ("MINID", format_id(first_id)))
        inner = sorted(entry_id for entry_id in self._removed if entry_id > first_id)
        yield from in_batches(("XDEL", self._name), zip(map(format_id, inner)))


def _rows(side: Side | None, order: int) -> dict[bytes, Any]:
    pages = side.pages(order) if side else ()
    return {key: row for page in pages for key, row in zip(page.keys, page.rows, strict=True)}
