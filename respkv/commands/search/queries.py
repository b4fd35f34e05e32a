"""FT.SEARCH and FT.AGGREGATE."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from importlib import import_module
from typing import Any, Final

import msgspec

from respkv.commands.core.context import Context
from respkv.commands.core.table import command
from respkv.commands.search.reads import Header, IndexRead
from respkv.keyspace.db import Db
from respkv.reply import Reply
from respkv.search.schema import Definition


class _Query(IndexRead):
    """A command that the module `name` implements with the functions `parse`, `run` and `reply`."""

    def __init__(self, name: str) -> None:
        self._name = name

    @property
    def _module(self) -> Any:
        return import_module(self._name)

    def read(self, db: Db, definition: Definition, args: list[bytes], ctx: Context, header: Header | None) -> Reply:
        module = self._module
        request = module.parse(args)
        with ctx.indexes.open(db, definition, request.timeout_ms) as view:
            result = module.run(request, replace(view, is_only_shard=header is None))
        reply: Reply = module.reply(request, [result]) if header is None else msgspec.msgpack.encode(result)
        return reply

    def combine(self, args: list[bytes], results: list[Any]) -> Reply:
        module = self._module
        decoded = [msgspec.msgpack.decode(result, type=module.ShardResult) for result in results]
        reply: Reply = module.reply(module.parse(args), decoded)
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
