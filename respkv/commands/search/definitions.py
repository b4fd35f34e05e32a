"""The commands that change and list index definitions and aliases.

Every shard stores all of them. A change is therefore a cross-shard transaction, which commits only if it succeeds on
every shard.
"""

from __future__ import annotations

from functools import partial

from respkv import errors
from respkv.commands.core import fanout
from respkv.commands.core.context import Context
from respkv.commands.core.table import command
from respkv.keyspace.db import Db
from respkv.reply import OK, OrderedSet, Reply
from respkv.search import catalog
from respkv.search.declaring import checked_name, parse_alter, parse_create
from respkv.search.schema import Definition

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


@command(
    "FT._LIST",
    arity=1,
    flags="readonly module",
    group="search",
    since="8.0.0",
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
