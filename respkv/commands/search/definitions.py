"""The commands that change and list index definitions and aliases.

Every shard stores all of them. A change is therefore a cross-shard transaction, which commits only if it succeeds on
every shard.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

from respkv import errors
from respkv.commands.core import fanout
from respkv.commands.core.context import Context
from respkv.commands.core.table import command
from respkv.keyspace.db import Db
from respkv.reply import OK, OrderedSet, Reply
from respkv.search import catalog
from respkv.search.declaring import checked_name, parse_alter, parse_create
from respkv.search.describing import describe_definition
from respkv.search.schema import Definition, VectorField


class _Declaring(fanout.FanOut):
    """The strategy for FT.CREATE and FT.ALTER.

    One node decides whether VECTOR fields are available, because the shards' leaders could disagree.
    """

    is_write = True

    def split(
        self, args: list[bytes], slot_of: fanout.SlotOf, shard_of_slot: Sequence[int], shards: Sequence[int]
    ) -> list[fanout.Part]:
        is_new = args[0].upper() == b"FT.CREATE"
        declared = parse_create(args) if is_new else parse_alter(args, Definition(name=args[1], fields=()))
        if any(isinstance(field, VectorField) for field in declared.fields):
            from respkv.search.index import vectors

            if not vectors.is_available():
                raise errors.generic("VECTOR fields need numpy and usearch on every node: pip install 'respkv[search]'")
        return super().split(args, slot_of, shard_of_slot, shards)


class _Listing(fanout.FanOut):
    """The strategy for FT._LIST. An index exists only if every shard has it."""

    def join(
        self, args: list[bytes], parts: Sequence[fanout.Part], replies: Sequence[Any], slot_of: fanout.SlotOf
    ) -> Reply:
        return OrderedSet(sorted(set.intersection(*(set(reply.items) for reply in replies))))


_read = partial(command, flags="readonly module", group="search", since="8.0.0")
_change = partial(
    command,
    flags="write denyoom module noscript",
    group="search",
    since="8.0.0",
    fan_out=fanout.FLUSH,
)


@_change(
    "FT.CREATE",
    arity=-2,
    fan_out=_Declaring(),
    summary="Create a search index",
    complexity="O(F) for F fields; the existing documents are indexed in the background",
    syntax="index [ON (data-type: HASH | JSON)] [PREFIX (prefixes: count:integer prefix...)] [LANGUAGE language] "
    "[SCORE score:double] [STOPWORDS (stopwords: count:integer [stopword...])] SCHEMA field...",
)
def ft_create(db: Db, args: list[bytes], ctx: Context) -> Reply:
    catalog.add(db, parse_create(args))
    return OK


@_change(
    "FT.ALTER",
    arity=-5,
    fan_out=_Declaring(),
    summary="Add fields to a search index",
    complexity="O(F) for F fields; the documents are indexed again in the background",
    syntax="index SCHEMA (schema: ADD field...)",
)
def ft_alter(db: Db, args: list[bytes], ctx: Context) -> Reply:
    catalog.put(db, parse_alter(args, catalog.find(db, args[1])))
    return OK


@_change("FT.DROPINDEX", arity=-2, flags="write module noscript", summary="Delete a search index", syntax="index")
def ft_dropindex(db: Db, args: list[bytes], ctx: Context) -> Reply:
    if len(args) > 2:
        raise errors.generic("Unknown argument")
    catalog.remove(db, catalog.find(db, args[1]))
    return OK


@_read("FT.INFO", arity=2, fan_out=fanout.EVERYWHERE, summary="Describe a search index", syntax="index")
def ft_info(db: Db, args: list[bytes], ctx: Context) -> Reply:
    definition = catalog.find(db, args[1])
    aliases = [alias for alias, name in catalog.aliases(db).items() if name == definition.name]
    return describe_definition(definition, aliases)


@_read(
    "FT._LIST",
    arity=1,
    fan_out=_Listing(),
    summary="List the search indexes",
    complexity="O(N) for N indexes",
)
def ft_list(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return OrderedSet(definition.name for definition in catalog.definitions(db))


@_change("FT.ALIASADD", arity=3, summary="Add an alias for a search index", syntax="alias index")
def ft_aliasadd(db: Db, args: list[bytes], ctx: Context) -> Reply:
    definition = _alias_target(db, args)
    if args[1] in catalog.aliases(db):
        raise errors.generic("Alias already exists")
    catalog.put_alias(db, args[1], definition)
    return OK


@_change("FT.ALIASUPDATE", arity=3, summary="Add an alias, or redirect it to another index", syntax="alias index")
def ft_aliasupdate(db: Db, args: list[bytes], ctx: Context) -> Reply:
    catalog.put_alias(db, args[1], _alias_target(db, args))
    return OK


@_change("FT.ALIASDEL", arity=2, flags="write module noscript", summary="Delete an alias", syntax="alias")
def ft_aliasdel(db: Db, args: list[bytes], ctx: Context) -> Reply:
    if args[1] not in catalog.aliases(db):
        raise errors.generic("Alias does not exist")
    catalog.remove_alias(db, args[1])
    return OK


def _alias_target(db: Db, args: list[bytes]) -> Definition:
    checked_name(args[1], "an alias")
    definition = catalog.find(db, args[2])
    if definition.name != args[2]:
        raise errors.generic("Unknown index name (or name is an alias itself)")
    return definition
