"""FT.SEARCH, FT.AGGREGATE and FT.HYBRID."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property, partial
from importlib import import_module
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from respkv.commands.core.context import Context
from respkv.commands.core.fanout import NextPass, Part, SlotOf
from respkv.commands.core.table import command
from respkv.commands.search.headers import Page, Pass, Rescore, with_header
from respkv.commands.search.reads import IndexRead, check_version, final_reply, protocol_of
from respkv.constants.tunables import DEFAULT_TUNABLES, Tunables
from respkv.keyspace.db import Db
from respkv.keyspace.suspension import Check
from respkv.replies.reply import Reply
from respkv.search import libraries
from respkv.search.excerpt import Excerpt
from respkv.search.schema import Definition


class _QueryCommand(IndexRead):
    """A command that the module `name` implements with the functions `parse`, `run` and `reply`."""

    is_query = True

    def __init__(self, name: str) -> None:
        self._name = name

    @cached_property
    def _module(self) -> Any:
        libraries.require()
        return import_module(self._name)

    def _parse(self, args: list[bytes], header: Pass | None, tunables: Tunables = DEFAULT_TUNABLES) -> Any:
        return self._module.parse(args)

    def _decode(self, result: bytes, check: Check) -> Any:
        check()
        return msgspec.msgpack.decode(result, type=self._module.ShardResult)

    def read(self, db: Db, definition: Definition, args: list[bytes], ctx: Context, header: Pass | None) -> Reply:
        module = self._module
        request = self._parse(args, header, db.tunables)
        is_only_shard = header is None or protocol_of(header) is not None
        with ctx.indexes.open(db, definition, request.timeout_ms) as view:
            check_version(view, header)
            result = module.run(request, replace(view, is_only_shard=is_only_shard))
            if not is_only_shard:
                return msgspec.msgpack.encode(result)
            return final_reply(module.reply(request, [result], view.check), header, ctx, view.check)

    def combine(self, args: list[bytes], results: list[Any], header: Pass, check: Check) -> Reply:
        reply: Reply = self._module.reply(
            self._parse(args, header), [self._decode(result, check) for result in results], check
        )
        return reply


class _SearchCommand(_QueryCommand):
    """FT.SEARCH or FT.HYBRID, which may take a second pass (`respkv.search.searching`)."""

    def _parse(self, args: list[bytes], header: Pass | None, tunables: Tunables = DEFAULT_TUNABLES) -> Any:
        if isinstance(header, Page):
            return self._module.parse(args, header.excerpt, tunables)
        return self._module.parse(args, header.statistics if isinstance(header, Rescore) else None, tunables)

    def merge_pass(
        self, args: list[bytes], parts: Sequence[Part], replies: Sequence[Any], slot_of: SlotOf, check: Check
    ) -> Reply | NextPass:
        try:
            return super().merge_pass(args, parts, replies, slot_of, check)
        except self._module.Undecided as undecided:
            index, checksum, next_parts = args[1], replies[0][0], []
            for (shard, _), each in zip(parts, undecided.passes, strict=True):
                header = Page(index, each, checksum) if isinstance(each, Excerpt) else Rescore(index, each, checksum)
                next_parts.append((shard, with_header(args, header)))
            return NextPass(next_parts)


_SEARCH: Final = _SearchCommand("respkv.search.searching")
_AGGREGATE: Final = _QueryCommand("respkv.search.aggregate")
_HYBRID: Final = _SearchCommand("respkv.search.hybrid")
_query = partial(
    command, arity=-3, flags="readonly", group="search", routing="is_polled", since="8.0.0", complexity="O(N)"
)


@_query("FT.SEARCH", fan_out=_SEARCH, summary="Find documents", syntax="index query [option...]")
def ft_search(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _SEARCH.execute(db, args, ctx)


@_query("FT.AGGREGATE", fan_out=_AGGREGATE, summary="Group and reduce documents", syntax="index query [step...]")
def ft_aggregate(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _AGGREGATE.execute(db, args, ctx)


@_query(
    "FT.HYBRID",
    arity=-7,
    since="8.4.0",
    fan_out=_HYBRID,
    summary="Rank documents by text and by vector similarity",
    syntax="index SEARCH query [search-option...] VSIM field vector [option...]",
)
def ft_hybrid(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _HYBRID.execute(db, args, ctx)
