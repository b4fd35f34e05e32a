"""The fan-out strategy of the commands that read the contents of a search index.

With several shards, the client's node sends each one the command with a header in place of the index's name.
The shard then replies with a checksum of the index definition and its shard result, and not with the final reply. The
checksums keep the node from merging results from before and after a change such as FT.ALIASUPDATE.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Any
from zlib import crc32

import msgspec

from respkv.commands.core.context import Context
from respkv.commands.core.fanout import FanOut, NextPass, Part, SlotOf, last_pass
from respkv.commands.core.table import Spec
from respkv.commands.search.headers import AskVersion, CheckAccess, Header, Pass, Query, header_of, parts_with_header
from respkv.keyspace.db import Db
from respkv.keyspace.suspension import Check
from respkv.replies import errors
from respkv.replies.reply import Encoded, Reply, RespError
from respkv.search import catalog
from respkv.search.schema import Definition
from respkv.search.view import View
from respkv.text.printable import printable


def definition_to_read(db: Db, name: bytes, args: list[bytes], ctx: Context) -> Definition:
    """Raises RespError if there is no such index, or if the client's user may not read it."""
    definition = catalog.find(db, name, args[0])
    ctx.indexes.authorize(definition, args)
    return definition


def protocol_of(header: Header | None) -> int | None:
    """The RESP version in which `header` asks for the final reply, if it does."""
    return header.protocol if isinstance(header, Query) else None


def check_version(view: View, header: Pass | None) -> None:
    if header is not None and header.version not in (None, view.version):
        raise errors.index_changed(printable(header.index))


def is_query(spec: Spec) -> bool:
    return isinstance(spec.fan_out, IndexRead) and spec.fan_out.is_query


def final_reply(reply: Reply, header: Pass | None, ctx: Context, check: Check) -> Reply:
    """Encodes `reply` if `header` asks for that."""
    protocol = protocol_of(header)
    return reply if protocol is None else ctx.encode(reply, protocol, check)


class IndexRead(FanOut, ABC):
    """A command whose first argument names an index. Its handler calls `execute`."""

    iterates_keyspace = True
    is_query = False
    """Whether the command reads documents. Only such a command supports more than a plain `Query`."""

    @abstractmethod
    def read(self, db: Db, definition: Definition, args: list[bytes], ctx: Context, header: Pass | None) -> Reply:
        """Returns the shard result, or the final reply if `header` is None or has a protocol."""

    @abstractmethod
    def combine(self, args: list[bytes], results: list[Any], header: Pass, check: Check) -> Reply:
        """Returns the final reply, given the result of each shard. Raises RespError."""

    def execute(self, db: Db, args: list[bytes], ctx: Context) -> Reply:
        header = header_of(args)
        try:
            definition = definition_to_read(db, args[1] if header is None else header.index, args, ctx)
        except RespError:
            if isinstance(header, Pass) and header.version is not None:
                raise errors.index_changed(printable(header.index)) from None
            raise
        if isinstance(header, CheckAccess):
            raise header.granted()
        if isinstance(header, AskVersion):
            with ctx.indexes.open(db, definition) as view:
                return view.version
        if header is None or protocol_of(header) is not None:
            return self.read(db, definition, args, ctx, header)
        checksum = crc32(msgspec.msgpack.encode(definition))
        if not isinstance(header, Query) and header.checksum not in (None, checksum):
            raise errors.index_changed(printable(header.index))
        return [checksum, self.read(db, definition, args, ctx, header)]

    def split(
        self, args: list[bytes], slot_of: SlotOf, shard_of_slot: Sequence[int], shards: Sequence[int]
    ) -> list[Part]:
        return [(shards[0], args)] if len(shards) == 1 else parts_with_header(args, Query(args[1]), shards)

    def merge(self, args: list[bytes], parts: Sequence[Part], replies: Sequence[Reply], slot_of: SlotOf) -> Reply:
        return last_pass(self.merge_pass(args, parts, replies, slot_of, lambda: None))

    def merge_pass(
        self, args: list[bytes], parts: Sequence[Part], replies: Sequence[Any], slot_of: SlotOf, check: Check
    ) -> Reply | NextPass:
        part = parts[0][1]
        header = None if part == args else header_of(part)
        if not isinstance(header, Pass) or RespError in map(type, replies):
            return super().merge(args, parts, replies, slot_of)
        if protocol_of(header) is not None:
            return Encoded(replies[0])
        if len({checksum for checksum, _ in replies}) > 1:
            return errors.index_changed(printable(args[1]))
        try:
            return self.combine(args, [result for _, result in replies], header, check)
        except RespError as error:
            return error.with_traceback(None)
