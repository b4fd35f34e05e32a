"""The commands that delete individual stream entries: XDEL, XDELEX and XACKDEL."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final

from respkv.commands.core.args import at_least
from respkv.commands.core.context import Context
from respkv.commands.core.table import command
from respkv.commands.streams.stream_ids import parse_id
from respkv.keyspace.collections.streams import StreamValue
from respkv.keyspace.db import Db
from respkv.keyspace.events import STREAM
from respkv.replies import errors
from respkv.replies.reply import Reply

REFERENCES: Final = frozenset((b"KEEPREF", b"DELREF", b"ACKED"))
"""The policies for deleting stream entries that consumer groups still reference.

KEEPREF leaves their IDs in the groups' pending entries lists (PELs), DELREF removes them from those lists, and ACKED
deletes only entries that every group has read and acknowledged.
"""
REFERENCES_SYNTAX: Final = "[condition: KEEPREF | DELREF | ACKED]@8.2.0"

_stream_delete = partial(command, flags="write fast", keys=(1, 1, 1), group="stream", complexity="O(1) per entry")


@_stream_delete(
    "XDEL", arity=-3, access="RW delete", since="5.0.0", summary="Delete entries from a stream", syntax="key id..."
)
def xdel(db: Db, args: list[bytes], ctx: Context) -> Reply:
    stream = db.collection(StreamValue, args[1])
    if stream is None:
        return 0
    removed = sum([stream.delete(entry_id) for entry_id in list(map(parse_id, args[2:]))])
    if removed:
        db.notify(STREAM, b"xdel", args[1])
    return removed


def _ids_of(args: Sequence[bytes], at: int) -> tuple[bytes, Sequence[bytes]]:
    """Parses the arguments of XDELEX or XACKDEL from index `at` on. Raises RespError.

    Returns the policy (KEEPREF, DELREF, ACKED, or empty if none is given) and the entry IDs as text.
    """
    references, ids = b"", args[:0]
    while at < len(args):
        name, left = args[at].upper(), len(args) - at - 1
        if name in REFERENCES and not references:
            references = name
            at += 1
        elif name == b"IDS" and left:
            count = at_least(1, args[at + 1], "Number of IDs must be a positive integer")
            ids = args[at + 2 : at + 2 + count]
            if len(ids) < count:
                raise errors.generic("The `numids` parameter must match the number of arguments")
            at += 2 + count
        else:
            raise errors.syntax()
    if not ids:
        raise errors.syntax()
    return references, ids


_KEPT: Final = 2
_REMOVED: Final = 1
_ABSENT: Final = -1


@_stream_delete(
    "XDELEX",
    arity=-5,
    access="RW delete",
    since="8.2.0",
    summary="Delete stream entries, with a policy for references from consumer groups",
    syntax=f"key {REFERENCES_SYNTAX} IDS (ids: numids:integer id...)",
)
def xdelex(db: Db, args: list[bytes], ctx: Context) -> Reply:
    """Deletes stream entries. Returns for each ID 1 if it was deleted, -1 if it did not exist, or 2 if it was kept.

    With ACKED, an entry is kept until every consumer group has read and acknowledged it.
    """
    references, ids = _ids_of(args, 2)
    stream = db.collection(StreamValue, args[1])
    if stream is None:
        return [_ABSENT] * len(ids)
    found: list[Reply] = []
    for entry_id in list(map(parse_id, ids)):
        if references == b"ACKED" and not stream.is_done(entry_id):
            found.append(_KEPT)
            continue
        if references == b"DELREF":
            stream.forget(entry_id)
        found.append(_REMOVED if stream.delete(entry_id) else _ABSENT)
    if _REMOVED in found:
        db.notify(STREAM, b"xdel", args[1])
    return found


@_stream_delete(
    "XACKDEL",
    arity=-6,
    access="RW update delete",
    since="8.2.0",
    summary="Acknowledge stream entries and delete them",
    syntax=f"key group {REFERENCES_SYNTAX} IDS (ids: numids:integer id...)",
)
def xackdel(db: Db, args: list[bytes], ctx: Context) -> Reply:
    """Acknowledges and deletes stream entries. Returns for each ID 1 if deleted, -1 if not pending, or 2 if kept.

    With ACKED, an entry is kept until every consumer group has read and acknowledged it.
    """
    references, ids = _ids_of(args, 3)
    stream = db.collection(StreamValue, args[1])
    group = None if stream is None else stream.group(args[2])
    if stream is None or group is None:
        return [_ABSENT] * len(ids)
    found: list[Reply] = []
    for entry_id in list(map(parse_id, ids)):
        if not stream.acknowledge(group, entry_id):
            found.append(_ABSENT)
        elif references == b"ACKED" and not stream.is_done(entry_id):
            found.append(_KEPT)
        else:
            if references == b"DELREF":
                stream.forget(entry_id)
            stream.delete(entry_id)
            found.append(_REMOVED)
    if _REMOVED in found:
        db.notify(STREAM, b"xdel", args[1])
    return found
