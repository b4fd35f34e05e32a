"""The commands that list and describe search indexes, and that explain queries."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import islice
from typing import Any, Final

from respkv.commands.core.context import Context
from respkv.commands.core.fanout import EVERYWHERE, FanOut, Part, SlotOf
from respkv.commands.core.table import command
from respkv.commands.search.headers import Pass
from respkv.commands.search.reads import IndexRead, check_version, definition_to_read, final_reply
from respkv.keyspace.db import Db
from respkv.keyspace.suspension import Check, sorted_in_chunks
from respkv.replies import errors
from respkv.replies.reply import OrderedSet, Reply, Simple
from respkv.search import catalog, describing, libraries
from respkv.search.schema import Definition

TAG_VALUES_MAX: Final = 100_000
"""The most tags that FT.TAGVALS returns."""


def _check_tag_count(count: int) -> None:
    if count > TAG_VALUES_MAX:
        raise errors.generic(
            f"FT.TAGVALS returns at most {TAG_VALUES_MAX} tags; use FT.AGGREGATE with a narrower query"
        )


class _Listing(FanOut):
    """The strategy for FT._LIST. An index exists only if every shard has it."""

    def join(self, args: list[bytes], parts: Sequence[Part], replies: Sequence[Any], slot_of: SlotOf) -> Reply:
        return OrderedSet(sorted(set.intersection(*(set(reply.items) for reply in replies))))


class _Info(IndexRead):
    """FT.INFO."""

    def read(self, db: Db, definition: Definition, args: list[bytes], ctx: Context, header: Pass | None) -> Reply:
        return describing.describe(definition, catalog.aliases_of(db, definition), ctx.indexes.status(db, definition))

    def combine(self, args: list[bytes], results: list[Any], header: Pass, check: Check) -> Reply:
        return describing.merged(results)


class _TagValues(IndexRead):
    """FT.TAGVALS."""

    is_query = True

    def read(self, db: Db, definition: Definition, args: list[bytes], ctx: Context, header: Pass | None) -> Reply:
        with ctx.indexes.open(db, definition) as view:
            check_version(view, header)
            tags = list(islice(view.index.tag_values(args[2], view.visible, view.check), TAG_VALUES_MAX + 1))
            _check_tag_count(len(tags))
            return final_reply(OrderedSet(tags), header, ctx, view.check)

    def combine(self, args: list[bytes], results: list[Any], header: Pass, check: Check) -> Reply:
        tags: set[bytes] = set()
        for result in results:
            tags.update(result.items)
            _check_tag_count(len(tags))
            check()
        return OrderedSet(sorted_in_chunks(list(tags), check))


_INFO: Final = _Info()
_TAG_VALUES: Final = _TagValues()
_read = partial(command, flags="readonly module", group="search", routing="is_polled", since="8.0.0")


@_read("FT._LIST", arity=1, fan_out=_Listing(), summary="List the search indexes", complexity="O(N) for N indexes")
def ft_list(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return OrderedSet(catalog.index_names(db))


@_read("FT.ALIASLIST", arity=2, fan_out=EVERYWHERE, summary="List the aliases of a search index", syntax="index")
def ft_aliaslist(db: Db, args: list[bytes], ctx: Context) -> Reply:
    definition = definition_to_read(db, args[1], args, ctx)
    catalog.require_name(definition, args[1])
    return OrderedSet(catalog.aliases_of(db, definition))


def _explanation(db: Db, args: list[bytes], ctx: Context) -> bytes:
    definition = definition_to_read(db, args[1], args, ctx)
    libraries.require()
    from respkv.search.explaining import explain

    return explain(definition, args)


_explaining = partial(_read, arity=-3, fan_out=EVERYWHERE, syntax="index query [option ...]")


@_explaining("FT.EXPLAIN", summary="Show how a query is parsed and stemmed")
def ft_explain(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _explanation(db, args, ctx)


@_explaining("FT.EXPLAINCLI", summary="Show how a query is parsed and stemmed, as a list of lines")
def ft_explaincli(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return [Simple(line.replace(b"\r", b"\\r")) for line in _explanation(db, args, ctx).split(b"\n")]


@_read("FT.INFO", arity=2, fan_out=_INFO, summary="Describe a search index", syntax="index")
def ft_info(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _INFO.execute(db, args, ctx)


@_read(
    "FT.TAGVALS",
    arity=3,
    fan_out=_TAG_VALUES,
    summary="List the distinct tags of a TAG field",
    complexity="O(N) for N tags",
    syntax="index field",
)
def ft_tagvals(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _TAG_VALUES.execute(db, args, ctx)
