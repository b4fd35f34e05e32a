"""FT.SEARCH and FT.AGGREGATE.

With several shards, the client's node sends each one the command with `_PART` before its arguments. The shard then
replies with a checksum of the index definition and its encoded shard result, and not with the final reply.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from importlib import import_module
from typing import Any, Final
from zlib import crc32

import msgspec

from respkv import errors
from respkv.commands.core.context import Context
from respkv.commands.core.fanout import FanOut, Part, SlotOf
from respkv.commands.core.table import command
from respkv.keyspace.db import Db
from respkv.printable import printable
from respkv.reply import Reply, RespError
from respkv.search import catalog

_PART: Final = b"\0part"


class _Query(FanOut):
    """A command that the module `name` implements with the functions `parse`, `run` and `reply`."""

    iterates_keyspace = True

    def __init__(self, name: str) -> None:
        self._name = name

    @property
    def _module(self) -> Any:
        return import_module(self._name)

    def execute(self, db: Db, args: list[bytes], ctx: Context) -> Reply:
        module, is_part = self._module, args[1] == _PART
        request = module.parse([args[0], *args[2:]] if is_part else args)
        definition = catalog.find(db, request.index)
        ctx.indexes.authorize(definition, args)
        with ctx.indexes.open(db, definition, request.timeout_ms) as view:
            result = module.run(request, replace(view, is_only_shard=not is_part))
        if is_part:
            return [crc32(msgspec.msgpack.encode(definition)), msgspec.msgpack.encode(result)]
        reply: Reply = module.reply(request, [result])
        return reply

    def split(
        self, args: list[bytes], slot_of: SlotOf, shard_of_slot: Sequence[int], shards: Sequence[int]
    ) -> list[Part]:
        part = args if len(shards) == 1 else [args[0], _PART, *args[1:]]
        return [(shard, part) for shard in shards]

    def join(self, args: list[bytes], parts: Sequence[Part], replies: Sequence[Any], slot_of: SlotOf) -> Reply:
        if len(parts) == 1:
            return super().join(args, parts, replies, slot_of)
        module = self._module
        if len({checksum for checksum, _ in replies}) > 1:
            return errors.index_changed(printable(args[1]))
        results = [msgspec.msgpack.decode(result, type=module.ShardResult) for _, result in replies]
        try:
            reply: Reply = module.reply(module.parse(args), results)
        except RespError as error:
            return error.with_traceback(None)
        return reply


_SEARCH: Final = _Query("respkv.search.searching")
_AGGREGATE: Final = _Query("respkv.search.aggregate")
_query = partial(command, arity=-3, flags="readonly", group="search", since="8.0.0", complexity="O(N)")


@_query("FT.SEARCH", fan_out=_SEARCH, summary="Find documents", syntax="index query [option...]")
def ft_search(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _SEARCH.execute(db, args, ctx)


@_query("FT.AGGREGATE", fan_out=_AGGREGATE, summary="Group and reduce documents", syntax="index query [step...]")
def ft_aggregate(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _AGGREGATE.execute(db, args, ctx)
