"""Union, intersection and difference of sorted sets.

A `Source` is the value at one input key: a sorted set, or a plain set, whose members have the score 1.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import filterfalse, islice
from math import isnan
from operator import add
from typing import Final, NamedTuple

from respkv.commands.core.args import at_least, double, integer
from respkv.commands.core.context import Context
from respkv.commands.core.members import count_common
from respkv.commands.core.reads import ALL_ITEMS
from respkv.commands.core.results import store
from respkv.commands.core.table import KeySpec, command, counted_keys
from respkv.keyspace.collections.sets import SetValue
from respkv.keyspace.collections.sorted_sets import SortedSetValue
from respkv.keyspace.db import Db
from respkv.keyspace.suspension import in_chunks
from respkv.replies import errors
from respkv.replies.reply import Pairs, Reply, RespError
from respkv.replies.reply_limit import Meter

Source = SetValue | SortedSetValue
Aggregate = Callable[[float, float], float]
Scores = dict[bytes, float]

_AGGREGATES: Final[dict[bytes, Aggregate]] = {b"SUM": add, b"MIN": min, b"MAX": max, b"COUNT": add}


def _numbers(scores: Iterable[float]) -> list[float]:
    """Replaces each NaN with 0."""
    return [0.0 if isnan(score) else score for score in scores]


class _Operands(NamedTuple):
    """The parsed arguments of ZUNION, ZINTER, ZDIFF or their STORE variants.

    `sources` and `weights` are in the order of the input keys, and a missing key's source is None. With `counts`
    (AGGREGATE COUNT), scores are ignored and only the weights are summed.
    """

    sources: list[Source | None]
    weights: list[float]
    aggregate: Aggregate
    counts: bool
    with_scores: bool

    def weighted(self, members: list[bytes], scores: Scores, weight: float) -> list[float]:
        """Returns the score of each member times `weight`, or just `weight` for AGGREGATE COUNT.

        Infinity times zero is NaN. ZUNION replaces that NaN with 0 for every source, but ZINTER only for the source
        with the fewest members.
        """
        return [weight] * len(members) if self.counts else [scores[member] * weight for member in members]


def _sources(db: Db, args: Sequence[bytes], at: int, name: str) -> tuple[list[Source | None], Sequence[bytes]]:
    """Parses `numkeys key...` at `args[at]`, and returns the sources and the arguments that follow the keys.

    Raises RespError. `name` is the command's name, for the error message.
    """
    count = integer(args[at])
    if count < 1:
        raise errors.generic(f"at least 1 input key is needed for '{name}' command")
    end = at + 1 + count
    if end > len(args):
        raise errors.syntax()
    return [_source(db, key) for key in args[at + 1 : end]], args[end:]


def _source(db: Db, key: bytes) -> Source | None:
    value = db.any_collection(key)
    if isinstance(value, SetValue | SortedSetValue):
        return value
    if db.exists(key):
        raise errors.wrong_type()
    return None


def _operands(db: Db, args: Sequence[bytes], at: int, name: str) -> _Operands:
    """Parses the arguments of the command `name`, starting with `numkeys` at `args[at]`. Raises RespError."""
    sources, words = _sources(db, args, at, name)
    weights, aggregate, with_scores = [1.0] * len(sources), b"SUM", False
    has_weights, stores = not name.startswith("zdiff"), at == 2
    remaining = iter(words)
    for word in remaining:
        option = word.upper()
        if option == b"WEIGHTS" and has_weights:
            weights = _weights(list(islice(remaining, len(sources))), len(sources))
        elif option == b"AGGREGATE" and has_weights:
            aggregate = next(remaining, b"").upper()
            if aggregate not in _AGGREGATES:
                raise errors.syntax()
        elif option == b"WITHSCORES" and not stores:
            with_scores = True
        else:
            raise errors.syntax()
    return _Operands(sources, weights, _AGGREGATES[aggregate], aggregate == b"COUNT", with_scores)


def _weights(words: list[bytes], count: int) -> list[float]:
    if len(words) < count:
        raise errors.syntax()
    try:
        return list(map(double, words))
    except RespError:
        raise errors.generic("weight value is not a float") from None


def _present(operands: _Operands) -> list[tuple[Source, float]]:
    """Returns (source, weight) for each input key that exists, by ascending cardinality.

    The order matters because floating-point sums depend on it.
    """
    pairs = zip(operands.sources, operands.weights, strict=True)
    return sorted(((source, weight) for source, weight in pairs if source is not None), key=lambda pair: len(pair[0]))


def _union(db: Db, operands: _Operands) -> Scores:
    found, meter = Scores(), Meter(db.tunables)
    for source, weight in _present(operands):
        for scores in source.by_page():
            for members in in_chunks(scores, db.suspender.check):
                meter.add_bytes(sum(map(len, filterfalse(found.__contains__, members))))
                for member, own in zip(members, _numbers(operands.weighted(members, scores, weight)), strict=True):
                    total = operands.aggregate(found[member], own) if member in found else own
                    found[member] = 0.0 if isnan(total) else total
    return found


def _intersection(db: Db, operands: _Operands) -> Scores:
    present, found, meter = _present(operands), Scores(), Meter(db.tunables)
    if len(present) < len(operands.sources):
        return found
    (first, first_weight), *others = present
    for first_scores in first.by_page():
        for members in in_chunks(first_scores, db.suspender.check):
            totals = dict(zip(members, _numbers(operands.weighted(members, first_scores, first_weight)), strict=True))
            for source, weight in others:
                scores = source.look_up(totals)
                shared = list(filter(scores.__contains__, totals))
                combined = map(
                    operands.aggregate, map(totals.__getitem__, shared), operands.weighted(shared, scores, weight)
                )
                totals = dict(zip(shared, _numbers(combined), strict=True))
                db.suspender.check()
                if not totals:
                    break
            meter.add_bytes(sum(map(len, totals)))
            found |= totals
    return found


def _difference(operands: _Operands) -> Scores:
    """Returns the members of the first source that are in none of the others."""
    first, *others = operands.sources
    found = {} if first is None else first.difference(others)
    return dict.fromkeys(found, 1.0) if isinstance(first, SetValue) else found


def _reply(operands: _Operands, found: Scores) -> Reply:
    members = sorted(found)
    members.sort(key=found.__getitem__)  # two sorts by simple keys are faster than one by pairs
    return Pairs.of_columns(members, list(map(found.get, members))) if operands.with_scores else members


_WEIGHTS_SYNTAX: Final = "[WEIGHTS weight:integer...] [AGGREGATE (aggregate: SUM | MIN | MAX | COUNT@8.8.0)]"
_SYNTAX: Final = f"numkeys:integer key... {_WEIGHTS_SYNTAX} [WITHSCORES]"
_STORE_SYNTAX: Final = f"destination:key numkeys:integer key#1... {_WEIGHTS_SYNTAX}"
_UNION: Final = "O(N)+O(M*log(M)) for N members in total, M of them in the result"
_INTERSECTION: Final = "O(N*K)+O(M*log(M)) for K sets of which the smallest has N members, and M in the result"
_DIFFERENCE: Final = "O(L + (N-K)log(N)) for L members in total, N of them in the first set and K in the result"

_combination_read = partial(
    command, flags="readonly movablekeys", key_specs=(counted_keys(1, "RO access"),), group="sorted-set", since="6.2.0"
)


@_combination_read(
    "ZUNION", arity=-3, reads=ALL_ITEMS, summary="Read the union of sorted sets", complexity=_UNION, syntax=_SYNTAX
)
def zunion(db: Db, args: list[bytes], ctx: Context) -> Reply:
    operands = _operands(db, args, 1, "zunion")
    return _reply(operands, _union(db, operands))


_combination_store = partial(
    command,
    flags="write denyoom movablekeys",
    keys=(1, 1, 1),
    key_specs=(KeySpec(1, 0, 1, ("OW", "update")), counted_keys(2, "RO access")),
    group="sorted-set",
    since="2.0.0",
)


@_combination_store(
    "ZUNIONSTORE",
    arity=-4,
    reads=ALL_ITEMS,
    summary="Store the union of sorted sets",
    complexity=_UNION,
    syntax=_STORE_SYNTAX,
)
def zunionstore(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return store(db, SortedSetValue, b"zunionstore", args[1], _union(db, _operands(db, args, 2, "zunionstore")))


@_combination_read(
    "ZINTER", arity=-3, summary="Read the intersection of sorted sets", complexity=_INTERSECTION, syntax=_SYNTAX
)
def zinter(db: Db, args: list[bytes], ctx: Context) -> Reply:
    operands = _operands(db, args, 1, "zinter")
    return _reply(operands, _intersection(db, operands))


@_combination_store(
    "ZINTERSTORE",
    arity=-4,
    summary="Store the intersection of sorted sets",
    complexity=_INTERSECTION,
    syntax=_STORE_SYNTAX,
)
def zinterstore(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return store(db, SortedSetValue, b"zinterstore", args[1], _intersection(db, _operands(db, args, 2, "zinterstore")))


@_combination_read(
    "ZINTERCARD",
    arity=-3,
    since="7.0.0",
    summary="Count the members of the intersection of sorted sets",
    complexity="O(N*K) for K sets of which the smallest has N members",
    syntax="numkeys:integer key... [LIMIT limit:integer]",
)
def zintercard(db: Db, args: list[bytes], ctx: Context) -> Reply:
    sources, words = _sources(db, args, 1, "zintercard")
    limit = 0
    for at in range(0, len(words), 2):
        if words[at].upper() != b"LIMIT" or at + 1 == len(words):
            raise errors.syntax()
        limit = at_least(0, words[at + 1], "LIMIT can't be negative")
    return count_common(sources, limit)


@_combination_read(
    "ZDIFF",
    arity=-3,
    summary="Read the members of the first sorted set that are in none of the others",
    complexity=_DIFFERENCE,
    syntax="numkeys:integer key... [WITHSCORES]",
)
def zdiff(db: Db, args: list[bytes], ctx: Context) -> Reply:
    operands = _operands(db, args, 1, "zdiff")
    return _reply(operands, _difference(operands))


@_combination_store(
    "ZDIFFSTORE",
    arity=-4,
    since="6.2.0",
    summary="Store the members of the first sorted set that are in none of the others",
    complexity=_DIFFERENCE,
    syntax="destination:key numkeys:integer key#1...",
)
def zdiffstore(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return store(db, SortedSetValue, b"zdiffstore", args[1], _difference(_operands(db, args, 2, "zdiffstore")))
