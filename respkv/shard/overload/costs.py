"""Predicts the cost of a command from the measured costs of similar ones.

Clients that time out return on new connections, so a prediction depends on the command and not on its sender. A
command's *signature* has three levels: its name, its first argument (a key or a script), and its other arguments. The
deepest level that has an estimate decides. One of the upper levels gets its estimate from two commands that differ
below it, so one big key does not make a command costly for all keys.

A wrong prediction affects only the order in which senders are served, and the command's next measurement corrects it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from functools import cache
from itertools import compress, count
from operator import itemgetter
from typing import Any, Final, NamedTuple
from zlib import crc32

from respkv.commands.core.table import COMMANDS
from respkv.keyspace.system import RESERVED, client_key
from respkv.replies.reply_limit import ELEMENT_BYTES, is_large
from respkv.shard.protocol.operations import TRANSACTIONS
from respkv.shard.protocol.runs import AS_OP, BY_OP, command_of
from respkv.shard.protocol.transaction import transaction_of

COSTLY_S: Final = 0.0002
CHEAP_ARGUMENTS_MAX: Final = 32
_COST_S_MAX: Final = 1.0  # a longer measurement may be that of a fault, and would delay the command's correction
_ELEMENT_S: Final = 2.5e-7  # to send one element of a reply to another node, and to encode it
_ESTIMATES_MAX: Final = 20_000
_WITH_COUNT: Final = frozenset((b"lpop", b"rpop", b"spop", b"zpopmin", b"zpopmax", b"xautoclaim"))
_WRAPPERS: Final = frozenset((BY_OP, AS_OP, *TRANSACTIONS))
_NAME: Final = itemgetter(0)
_HASHED_WORDS: Final = 8
_HASHED_PART: Final = itemgetter(slice(4096))

Signature = tuple[bytes, int, int]
"""The command's name, and the checksums of the two other levels. It is the same on all nodes."""
OnCost = Callable[[Signature, float], None]


@cache
def cheap_names() -> frozenset[bytes]:
    """Returns the commands whose cost depends only on the size of their arguments."""
    specs = {spec for spec in COMMANDS.values() if "fast" in spec.flags and spec.group != "pubsub"}
    names = {spec.name.encode() for spec in specs} - _WITH_COUNT | {b"set", b"setex", b"psetex", b"mset", b"ping"}
    return frozenset((*names, *map(bytes.upper, names)))


def is_cheap(args: list[bytes]) -> bool:
    """Whether a command is known not to be costly, whatever the data."""
    args = command_of(args)[1] or args
    if args[0] in cheap_names():
        return len(args) <= CHEAP_ARGUMENTS_MAX
    return len(args) == 2 and args[0].lower() in _WITH_COUNT


def delivery_s(reply_bytes: int) -> float:
    """Estimates the time to deliver a large reply, which for a collection exceeds that of its execution."""
    return reply_bytes * (_ELEMENT_S / ELEMENT_BYTES) if is_large(reply_bytes) else 0.0


def signature_of(args: list[bytes]) -> Signature | None:
    """Returns None for a cheap command, and for one that must not wait for a turn, such as SCRIPT KILL."""
    args = _unwrapped(args)
    if is_cheap(args):
        return None
    if args[0] in TRANSACTIONS:
        commands = list(map(_unwrapped, transaction_of(args).commands[:_HASHED_WORDS]))
        if len(commands) == 1:
            return signature_of(commands[0])
        return b"EXEC", _checksum([each[0] for each in commands]), _checksum(args[1:])
    spec = COMMANDS.get(args[0])
    if spec is None or (spec.subcommands and spec.group == "scripting"):
        return None
    return args[0].upper(), _checksum(args[1:2]), _checksum([b"%d" % len(args), *args[2:_HASHED_WORDS]])


def name_of(args: list[bytes]) -> bytes:
    """Returns the first level of a command's signature, even if it has none."""
    args = _unwrapped(args)
    if args[0] not in TRANSACTIONS:
        return args[0]
    commands = transaction_of(args).commands
    return name_of(commands[0]) if len(commands) == 1 else b"EXEC"


def _unwrapped(args: list[bytes]) -> list[bytes]:
    args = command_of(args)[1]
    return args[2:] if args[0] == AS_OP else args


def _checksum(words: list[bytes]) -> int:
    """Ignores the prefix of a stored key, which only some routes add."""
    text = b" ".join(starts := list(map(_HASHED_PART, words)))
    return crc32(b" ".join([client_key(start)[1] for start in starts]) if RESERVED in text else text)


class _Sample(NamedTuple):
    below: object  # the next level of its signature
    cost_s: float


class Costs:
    """The estimates of one node. `measurements` counts those of costly commands."""

    def __init__(self) -> None:
        self.measurements = 0
        self._estimates: dict[tuple[Any, ...], float] = {}  # by the first levels of a signature
        self._samples: dict[tuple[Any, ...], _Sample] = {}  # the last one of each upper level
        self._costly_names: Counter[bytes] = Counter()  # how many estimates of each command are costly

    def clear(self) -> None:
        self._estimates.clear()
        self._samples.clear()
        self._costly_names.clear()

    def of(self, args: list[bytes]) -> float:
        """Returns the expected cost of a command, or 0 unless it is costly."""
        if not (names := self._costly_names):
            return 0.0
        name = args[2] if args[0] == BY_OP else args[0]
        if name.upper() not in names and name not in _WRAPPERS:  # a signature takes half as long as a small command
            return 0.0
        signature = signature_of(args)
        return 0.0 if signature is None else self.of_signature(signature)

    def costly_positions(self, commands: list[list[bytes]]) -> Iterator[int]:
        """Yields the positions of those `commands` of a batch that are expected to be costly."""
        if self._costly_names:
            names = _WRAPPERS.union(self._costly_names)
            for position in compress(count(), map(names.__contains__, map(_NAME, commands))):
                if self.of(commands[position]):
                    yield position

    def any_of(self, commands: list[list[bytes]]) -> bool:
        """Whether any of the `commands` of a batch is expected to be costly."""
        return next(self.costly_positions(commands), None) is not None

    def of_signature(self, signature: Signature) -> float:
        estimates = self._estimates
        return estimates.get(signature, estimates.get(signature[:2], estimates.get(signature[:1], 0.0)))

    def note(self, signature: Signature, cost_s: float) -> bool:
        """Records a measurement. Returns False, having done nothing, if the command was as cheap as expected."""
        cost_s = min(cost_s, _COST_S_MAX) if cost_s >= COSTLY_S else 0.0
        if not (cost_s or self.of_signature(signature)):
            return False
        if len(self._estimates) >= _ESTIMATES_MAX:
            self.clear()
        self.measurements += cost_s > 0
        self._estimate(signature, cost_s)
        for depth in (1, 2):
            level, last = signature[:depth], self._samples.get(signature[:depth])
            self._samples[level] = _Sample(signature[depth], cost_s)
            if not cost_s:
                self._estimate(level, 0.0)
            elif last is not None and last.below != signature[depth]:
                self._estimate(level, min(cost_s, last.cost_s))
        return True

    def _estimate(self, level: tuple[Any, ...], cost_s: float) -> None:
        names, name = self._costly_names, level[0]
        names[name] += bool(cost_s) - bool(self._estimates.get(level))
        if not names[name]:
            del names[name]
        self._estimates[level] = cost_s
