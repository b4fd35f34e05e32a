"""Commands that follow their declared syntax, with extreme arguments, for keys that hold extreme values."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from random import Random

from respkv.commands.core import syntax
from respkv.commands.core.table import Spec, all_specs

INT_MAX, ID_MAX = 2**63 - 1, 2**64 - 1

# No integer is between 100 and 2**40: such an offset or count is valid, and costs much time or memory.
INTEGERS = b"%d %d %d %d %d %d %d %d -2147483649 -1 -2 -0 100" % (
    INT_MAX, INT_MAX - 1, -INT_MAX, -INT_MAX - 1, INT_MAX + 1, INT_MAX // 1000, 2**62, 2**48
)  # fmt: skip
DOUBLES = b"inf -inf nan 1e308 -1.7976931348623157e308 5e-324 1e4932 -1e4932 1e-4950 1e15 -0.0 0.5 180 -85.05112878"
STRINGS = (
    b"a b g c * - + $ > ( [ (a [a (1 (inf 0-0 1-1 1-* 0-* u63 i64 u1 #1 m km \xff \0 *->a hash->a # %d-%d %d-*"
    % ((ID_MAX,) * 3)
)
POOLS = {
    "integer": INTEGERS.split(),
    "unix-time": INTEGERS.split(),
    "double": DOUBLES.split(),
    "string": [*STRINGS.split(), b"", b"9" * 5000, b"k" * 70_000],
}
ORDINARY = {"string": [b"a", b"b", b"g", b"0", b"1"]}

_STORED = {
    "string": "SET inf inf; SET minus -inf; SET nan nan; SET huge 1.1e4932; SET tiny 4e-4951; SETBIT bits 7 1; "
    f"SET max {INT_MAX}; SET min {-INT_MAX - 1}; SET late 1 PXAT {INT_MAX}; SET empty x; SET digits {'9' * 5000}",
    "hash": f"HSET hash a inf b {INT_MAX} g nan 0 {-INT_MAX - 1} 1 1.1e4932; HSET fields a 1 b 1; "
    f"HPEXPIREAT fields {2**46 - 1} FIELDS 1 a",
    "list": f"RPUSH list inf -inf nan a {INT_MAX}; RPUSH numbers inf -inf 1e308 0",
    "set": f"SADD set a b inf nan; SADD integers {INT_MAX} {-INT_MAX - 1} 0",
    "sorted_set": "ZADD scores inf a -inf b 1.7e308 g 5e-324 0 -1 1; ZADD opposite -inf a inf b 0 g",
    "geo": "GEOADD places 180 85.05112878 a -180 -85.05112878 b 0 0 g; ZADD far inf a -inf b 1.7e308 g -1 0 1e19 1",
    "stream": f"XADD stream 1-1 a 1; XADD full 1-1 a 1; XADD full {ID_MAX}-{ID_MAX} a 1; "
    f"XSETID stream 1-{ID_MAX} ENTRIESADDED {INT_MAX}; XGROUP CREATE stream g 0 ENTRIESREAD {INT_MAX}; "
    "XGROUP CREATE full g 0; XREADGROUP GROUP g a STREAMS full >; "
    f"XCLAIM full g a 0 1-1 RETRYCOUNT {INT_MAX} TIME 0",
    "json": f'JSON.SET document $ {{"a":[{ID_MAX},"b"],"b":1.7e308,"g":"a","0":true,"1":{{"a":{-INT_MAX - 1}}}}}; '
    f"JSON.SET deep $ {'[' * 128}{']' * 128}; JSON.SET null $ null",
    "bloom": "BF.INSERT filled CAPACITY 1 NONSCALING ITEMS a; BF.INSERT exact CAPACITY 1 ERROR 1e-323 ITEMS a; "
    "BF.INSERT paged CAPACITY 1 EXPANSION 32768 ITEMS a b",
    "hyperloglog": "PFADD counter a b; PFADD dense a; PFDEBUG TODENSE dense; "
    "SET damaged HYLL\1\0\0\0\0\0\0\0\0\0\0\xff\xff",
}
_SETUP = {group: [each.encode("latin-1").split() for each in text.split(";")] for group, text in _STORED.items()}
SETUP = [command for commands in _SETUP.values() for command in commands] + [[b"SET", b"empty", b""]]
"""The commands that store the extreme values."""


def specs() -> list[Spec]:
    """Returns every command and subcommand once."""
    return list(dict.fromkeys(spec for parent in all_specs() for spec in parent.subcommands.values() or [parent]))


def extreme_command(rng: Random, spec: Spec) -> list[bytes]:
    """Returns a call of `spec`. Most of its arguments are ordinary, so that the extreme ones get past validation."""
    rate = rng.choice((0.2, 0.5))
    words = spec.name.upper().encode().split(b"|")
    for argument in _arguments(spec):
        words += _words(rng, spec, argument, rate)
    if len(words) < abs(spec.arity) or rng.randrange(20) == 0:
        words += rng.choices(POOLS["string"], k=max(1, abs(spec.arity) - len(words)))
    return words[: spec.arity] if spec.arity > 0 else words


@cache
def _arguments(spec: Spec) -> tuple[syntax.Argument, ...]:
    return syntax.parse(spec.syntax)


@cache
def _keys(group: str) -> list[bytes]:
    commands = _SETUP.get({"bitmap": "string"}.get(group, group.replace("-", "_")), SETUP)
    return [each[1] for each in commands if each[0] not in (b"XGROUP", b"XREADGROUP", b"PFDEBUG")] + [b"missing"]


def _words(rng: Random, spec: Spec, argument: syntax.Argument, rate: float) -> Iterator[bytes]:
    """Yields one argument. `rate` is the probability of an extreme value, and of an option that is one of several."""
    if argument.is_optional and rng.random() > (0.5 if len(_arguments(spec)) < 4 else rate):
        return
    for index in range(rng.choice((1, 1, 2)) if argument.is_multiple else 1):
        if argument.token and (index == 0 or argument.is_multiple_token):
            yield argument.token.encode()
        if argument.type in ("block", "oneof"):
            for each in argument.arguments if argument.type == "block" else [rng.choice(argument.arguments)]:
                yield from _words(rng, spec, each, rate)
        elif argument.type == "key":
            yield rng.choice(_keys(spec.group) if rng.randrange(20) else [b"", b"k" * 70_000, *_keys("")])
        elif argument.type != "pure-token":
            yield _value(rng, argument, rate)


def _value(rng: Random, argument: syntax.Argument, rate: float) -> bytes:
    if rng.random() > (rate / 3 if argument.name.startswith("num") else rate):  # numkeys and numfields must fit
        return rng.choice(ORDINARY.get(argument.type, [b"0", b"1", b"1", b"2"]))
    pool = POOLS.get(argument.type) if argument.type != "string" and rng.randrange(8) else None
    return rng.choice(pool or rng.choice([*POOLS.values(), POOLS["string"]]))
