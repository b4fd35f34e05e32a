"""Finds the keys and channels of a command and how it accesses them, for ACL and COMMAND GETKEYSANDFLAGS.

As in COMMAND INFO, a *key spec* locates some of the keys, and its flags, such as `("RW", "update")`, describe the
access.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cache
from typing import Final

from respkv.commands.core.table import Spec, spec_keys
from respkv.commands.strings.conditional import CONDITIONS

Access = tuple[str, ...]

NOT_KEY: Final = "not_key"  # marks an argument that is routed by slot but is not a key: a shard channel

_READ: Final[Access] = ("RO", "access")
_OVERWRITE: Final[Access] = ("OW", "update")
_READ_AND_WRITE: Final[Access] = ("RW", "access", "update")

# The channel arguments of each command: the start index, the end index (None: all the rest), and whether they are
# patterns.
_CHANNELS: Final = {
    "publish": (1, 2, False),
    "spublish": (1, 2, False),
    "subscribe": (1, None, False),
    "ssubscribe": (1, None, False),
    "psubscribe": (1, None, True),
}


@cache
def _fixed_key(spec: Spec) -> tuple[tuple[int, Access]] | None:
    """Returns `((index, key spec flags),)` if the command has one key with a fixed index and flags, otherwise None."""
    if len(spec.key_specs) != 1 or spec.keys_of is not None or spec.name in _VARIABLE:
        return None
    [only] = spec.key_specs
    return ((only.first, only.access),) if only.first and not only.last and NOT_KEY not in only.access else None


def keys_and_access(spec: Spec, args: Sequence[bytes]) -> Sequence[tuple[int, Access]]:
    """Returns the index of each key in `args`, with the key spec flags that describe its access.

    A key that no key spec locates, such as the destination of SORT's STORE, gets the flags of the last key spec.
    """
    fixed = _fixed_key(spec)
    if fixed is not None:
        return fixed
    if spec.name in _VARIABLE:
        return [(1, _VARIABLE[spec.name](args))]
    found: list[tuple[int, Access]] = []
    for key_spec in spec.key_specs:
        if key_spec.first and NOT_KEY not in key_spec.access:
            positions = key_spec.positions(args)
            if key_spec.counted and not positions:
                return ()
            found += [(at, key_spec.access) for at in positions]
    if spec.keys_of is None:
        return found
    keys = spec_keys(spec, args)
    named = set(keys)
    found = [(at, access) for at, access in found if args[at] in named]  # MIGRATE's keys may be in other positions
    for key in keys[len(found) :]:
        at = next(at for at in reversed(range(len(args))) if args[at] is key or args[at] == key)
        found.append((at, spec.key_specs[-1].access))
    return found


def _set_access(args: Sequence[bytes]) -> Access:
    """Returns SET's access flags (Redis: setGetKeys). GET reads the value, and conditions such as IFEQ inspect it."""
    words = {arg.upper() for arg in args[3:]}
    if b"GET" in words:
        return _READ_AND_WRITE
    return _OVERWRITE if words.isdisjoint(CONDITIONS) else ("RW", "update")


def _delex_access(args: Sequence[bytes]) -> Access:
    return ("RM" if len(args) == 2 else "RW", "delete")


def _bitfield_access(args: Sequence[bytes]) -> Access:
    """Returns BITFIELD's access flags (Redis: bitfieldGetKeys): read-only if it has only GET and OVERFLOW clauses."""
    at = 2
    while at < len(args):
        left, word = len(args) - at - 1, args[at].upper()
        if word == b"GET" and left >= 2:
            at += 3
        elif word == b"OVERFLOW" and left >= 1:
            at += 2
        else:
            return _READ_AND_WRITE
    return _READ


_VARIABLE: Final = {"set": _set_access, "delex": _delex_access, "bitfield": _bitfield_access}


def channels_of(spec: Spec, args: Sequence[bytes]) -> Iterator[tuple[int, bool]]:
    """Yields the index of each channel to publish or subscribe to, and whether it is a pattern.

    Unsubscribing needs no permission, so those commands yield nothing.
    """
    location = _CHANNELS.get(spec.name)
    if location is not None:
        first, end, is_pattern = location
        for at in range(first, min(end or len(args), len(args))):
            yield at, is_pattern
