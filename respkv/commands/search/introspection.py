"""The commands that list and describe search indexes."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import chain, islice
from typing import Any, Final

from respkv import errors
from respkv.commands.core.context import Context
from respkv.commands.core.fanout import EVERYWHERE, FanOut, Part, SlotOf
from respkv.commands.core.table import command
from respkv.keyspace.db import Db
from respkv.reply import OrderedSet, Reply, RespError
from respkv.search import catalog, describing
from respkv.search.schema import Definition

TAG_VALUES_MAX: Final = 100_000
"""The most tags that FT.TAGVALS returns. Merging the replies of the shards cannot be suspended."""


def _too_many_tags() -> RespError:
    return errors.generic(f"FT.TAGVALS returns at most {TAG_VALUES_MAX} tags; use FT.AGGREGATE with a narrower query")


class _Listing(FanOut):
    """The strategy for FT._LIST. An index exists only if every shard has it."""

    def join(self, args: list[bytes], parts: Sequence[Part], replies: Sequence[Any], slot_of: SlotOf) -> Reply:
        return OrderedSet(sorted(set.intersection(*(set(reply.items) for reply in replies))))


class _Info(FanOut):
    """The strategy for FT.INFO."""

    iterates_keyspace = True

    def join(self, args: list[bytes], parts: Sequence[Part], replies: Sequence[Any], slot_of: SlotOf) -> Reply:
        return describing.merged(replies)


class _TagValues(FanOut):
    """The strategy for FT.TAGVALS."""

    iterates_keyspace = True

    def join(self, args: list[bytes], parts: Sequence[Part], replies: Sequence[Any], slot_of: SlotOf) -> Reply:
        tags = dict.fromkeys(chain.from_iterable(reply.items for reply in replies))  # keeps sorted runs, unlike a set
        return OrderedSet(sorted(tags)) if len(tags) <= TAG_VALUES_MAX else _too_many_tags()


def _to_read(db: Db, args: list[bytes], ctx: Context) -> Definition:
    definition = catalog.find(db, args[1])
    ctx.indexes.authorize(definition, args)
    return definition


_read = partial(command, flags="readonly module", group="search", since="8.0.0")


@_read("FT._LIST", arity=1, fan_out=_Listing(), summary="List the search indexes", complexity="O(N) for N indexes")
def ft_list(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return OrderedSet(definition.name for definition in catalog.definitions(db))


@_read("FT.ALIASLIST", arity=2, fan_out=EVERYWHERE, summary="List the aliases of a search index", syntax="index")
def ft_aliaslist(db: Db, args: list[bytes], ctx: Context) -> Reply:
    definition = _to_read(db, args, ctx)
    catalog.require_name(definition, args[1])
    return OrderedSet(catalog.aliases_of(db, definition))


@_read("FT.INFO", arity=2, fan_out=_Info(), summary="Describe a search index", syntax="index")
def ft_info(db: Db, args: list[bytes], ctx: Context) -> Reply:
    definition = _to_read(db, args, ctx)
    return describing.describe(definition, catalog.aliases_of(db, definition), ctx.indexes.status(db, definition))


@_read(
    "FT.TAGVALS",
    arity=3,
    fan_out=_TagValues(),
    summary="List the distinct tags of a TAG field",
    complexity="O(N) for N tags",
    syntax="index field",
)
def ft_tagvals(db: Db, args: list[bytes], ctx: Context) -> Reply:
    with ctx.indexes.open(db, _to_read(db, args, ctx)) as view:
        tags = list(islice(view.index.tag_values(args[2], view.visible, view.check), TAG_VALUES_MAX + 1))
    if len(tags) > TAG_VALUES_MAX:
        raise _too_many_tags()
    return OrderedSet(tags)
