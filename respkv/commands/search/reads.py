"""The fan-out strategy of the commands that read the contents of a search index.

With several shards, the client's node sends each one the command with an `IndexHeader` in place of the index's name.
The shard then replies with a checksum of the index definition and its shard result, and not with the final reply. The
checksums keep the node from merging results from before and after a change such as FT.ALIASUPDATE.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Any, Final
from zlib import crc32

import msgspec

from respkv import errors
from respkv.commands.core.context import Context
from respkv.commands.core.fanout import FanOut, NextPass, Part, SlotOf, last_pass
from respkv.commands.core.table import Spec
from respkv.keyspace.db import Db
from respkv.keyspace.suspension import Check
from respkv.printable import printable
from respkv.reply import Encoded, Reply, RespError
from respkv.search import catalog
from respkv.search.schema import Definition
from respkv.search.view import View

_MARK: Final = b"\0part"
ASK_VERSION: Final = -1
NO_VERSION: Final = -2  # no index has it


class IndexHeader(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Names the index in a fan-out part.

    Attributes:
        statistics: in the second pass of FT.SEARCH, the encoded statistics of all shards.
        checksum: that of the definition to which `statistics` belong.
        protocol: the RESP version in which the only shard, or a transaction's coordinator, encodes the final reply.
            The nodes then pass on one string, however many elements the reply has.
        version: the query fails unless the index has this version. With `ASK_VERSION`, the reply is that version.

    The last two need cluster version 4.
    """

    index: bytes
    statistics: bytes | None = None
    checksum: int | None = None
    protocol: int | None = None
    version: int | None = None

    def command(self, args: list[bytes]) -> list[bytes]:
        fields = list(msgspec.structs.astuple(self))
        while fields[-1] is None:  # older releases refuse fields that they do not know
            fields.pop()
        return [args[0], _MARK + msgspec.msgpack.encode(fields), *args[2:]]

    def parts(self, args: list[bytes], shards: Sequence[int]) -> list[Part]:
        part = self.command(args)
        return [(shard, part) for shard in shards]


def header_of(args: list[bytes]) -> IndexHeader | None:
    """Returns None if the command is not a fan-out part."""
    if not args[1].startswith(_MARK):
        return None
    try:
        return msgspec.msgpack.decode(args[1].removeprefix(_MARK), type=IndexHeader)
    except msgspec.DecodeError:
        return None  # a client's name for an index


def definition_to_read(db: Db, name: bytes, args: list[bytes], ctx: Context) -> Definition:
    """Raises RespError if there is no such index, or if the client's user may not read it."""
    definition = catalog.find(db, name, args[0])
    ctx.indexes.authorize(definition, args)
    return definition


def with_version(part: Part, version: int | None) -> Part:
    shard, args = part
    return shard, msgspec.structs.replace(header_of(args) or IndexHeader(args[1]), version=version).command(args)


def check_version(view: View, header: IndexHeader | None) -> None:
    if header is not None and header.version not in (None, view.version):
        raise errors.index_changed(printable(header.index))


def is_query(spec: Spec) -> bool:
    return isinstance(spec.fan_out, IndexRead) and spec.fan_out.is_query


def final_reply(reply: Reply, header: IndexHeader | None, ctx: Context, check: Check) -> Reply:
    """Encodes `reply` if `header` asks for that."""
    return reply if header is None or header.protocol is None else ctx.encode(reply, header.protocol, check)


class IndexRead(FanOut, ABC):
    """A command whose first argument names an index. Its handler calls `execute`."""

    iterates_keyspace = True
    is_query = False
    """Whether the command reads documents. Only such a command supports all fields of `IndexHeader`."""

    @abstractmethod
    def read(
        self, db: Db, definition: Definition, args: list[bytes], ctx: Context, header: IndexHeader | None
    ) -> Reply:
        """Returns the shard result, or the final reply if `header` is None or has a protocol."""

    @abstractmethod
    def combine(self, args: list[bytes], results: list[Any], header: IndexHeader, check: Check) -> Reply:
        """Returns the final reply, given the result of each shard. Raises RespError."""

    def execute(self, db: Db, args: list[bytes], ctx: Context) -> Reply:
        header = header_of(args)
        try:
            definition = definition_to_read(db, args[1] if header is None else header.index, args, ctx)
        except RespError:
            if header is None or header.version in (None, ASK_VERSION):
                raise
            raise errors.index_changed(printable(header.index)) from None
        if header is not None and header.version == ASK_VERSION:
            with ctx.indexes.open(db, definition) as view:
                return view.version
        if header is None or header.protocol is not None:
            return self.read(db, definition, args, ctx, header)
        checksum = crc32(msgspec.msgpack.encode(definition))
        if header.checksum not in (None, checksum):
            raise errors.index_changed(printable(header.index))
        return [checksum, self.read(db, definition, args, ctx, header)]

    def split(
        self, args: list[bytes], slot_of: SlotOf, shard_of_slot: Sequence[int], shards: Sequence[int]
    ) -> list[Part]:
        return [(shards[0], args)] if len(shards) == 1 else IndexHeader(args[1]).parts(args, shards)

    def merge(self, args: list[bytes], parts: Sequence[Part], replies: Sequence[Reply], slot_of: SlotOf) -> Reply:
        return last_pass(self.merge_pass(args, parts, replies, slot_of, lambda: None))

    def merge_pass(
        self, args: list[bytes], parts: Sequence[Part], replies: Sequence[Any], slot_of: SlotOf, check: Check
    ) -> Reply | NextPass:
        part = parts[0][1]
        header = None if part == args else header_of(part)
        if header is None or RespError in map(type, replies):
            return super().merge(args, parts, replies, slot_of)
        if header.protocol is not None:
            return Encoded(replies[0])
        if len({checksum for checksum, _ in replies}) > 1:
            return errors.index_changed(printable(args[1]))
        try:
            return self.combine(args, [result for _, result in replies], header, check)
        except RespError as error:
            return error.with_traceback(None)
