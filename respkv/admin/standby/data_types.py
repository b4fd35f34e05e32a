"""How each data type is written to the standby."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple

from respkv.admin.standby.bloom_edits import filter_edit
from respkv.admin.standby.edits import Side, document_edit, list_edit, mapping_edit, string_edit
from respkv.admin.standby.stream_edits import StreamEdit
from respkv.admin.transfer.bloom_filters import loading_filter
from respkv.admin.transfer.splitting import Command
from respkv.keyspace.values import BLOOM, HASH, JSON, LIST, SET, SORTED_SET, STREAM, STRING, TypeTable

Commands = Iterable[Command] | None


class StandbyType(NamedTuple):
    """The functions for one data type. Each first takes the key's name, and may be absent or return None.

    Attributes:
        create: writes a whole value that some servers lack. Otherwise RESTORE writes it, or SET a string.
        edit_pages: returns an edit, given the value before and after the update, and its `ShardUpdate.fields`.
        edit_deltas: returns an edit of a value that is one chain, given its deltas before and after the update, and a
            function that reads the value. Without an edit, the value is written whole.
    """

    create: Callable[[bytes, Side], Commands] | None = None
    edit_pages: Callable[[bytes, Side, Side, dict[bytes, Any]], Commands] | None = None
    edit_deltas: Callable[[bytes, list[bytes], list[bytes], Callable[[], bytes]], Commands] | None = None


def _create_expiring_hash(name: bytes, side: Side) -> Commands:
    return mapping_edit(name, None, side, {}) if side.value.root.due_ms else None


def _create_document(name: bytes, side: Side) -> Commands:
    return [("JSON.SET", name, "$", side.value.exported())]


def _stream_edit(name: bytes, before: Side, after: Side, _logged: dict[bytes, Any]) -> Commands:
    edit = StreamEdit(name, before, after)
    return edit if edit.is_possible else None


STANDBY_TYPES: Final = TypeTable({
    STRING: StandbyType(edit_deltas=string_edit),
    LIST: StandbyType(edit_pages=list_edit),
    SET: StandbyType(edit_pages=mapping_edit),
    SORTED_SET: StandbyType(edit_pages=mapping_edit),
    HASH: StandbyType(_create_expiring_hash, edit_pages=mapping_edit),
    STREAM: StandbyType(lambda name, side: StreamEdit(name, None, side), edit_pages=_stream_edit),
    JSON: StandbyType(_create_document, edit_deltas=document_edit),
    BLOOM: StandbyType(lambda name, side: loading_filter(name, side.value.content()), edit_pages=filter_edit),
})  # fmt: skip
