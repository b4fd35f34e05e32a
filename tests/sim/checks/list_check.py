"""Checks that no list item is lost or delivered twice. Each item is pushed only once."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence

from tests.sim.checks import model
from tests.sim.checks.excuses import Excuses
from tests.sim.checks.linearizable import FOREVER, Operation

_POPS = frozenset((b"LPOP", b"RPOP", b"BLPOP", b"BRPOP"))


def violations(
    operations: Sequence[Operation],
    left: Sequence[Operation],
    excuses: Excuses,
    is_excused: Callable[[bytes], bool] = lambda _item: False,
    last_flush_at: float = -FOREVER,
) -> Iterator[str]:
    """Yields a report if items are missing or duplicated. `left` holds the final read of every list.

    `last_flush_at` is when a leader last executed a flush, which bounds those with an unknown outcome.
    """
    found = Counter(item for read in left if read.args[0] == b"LRANGE" for item in read.reply)
    group_of: dict[bytes, bytes] = {}
    pushed_at: dict[bytes, float] = {}
    present_at: dict[bytes, float] = {}  # an item was in a list at this time or later
    unknown_pops: Counter[bytes] = Counter()  # by group
    flushed_until = -FOREVER
    for operation in sorted(operations, key=lambda each: each.invoked):
        name, reply = operation.args[0], operation.reply
        if name in model.CLEARS and operation.outcome != "not applied":
            flushed_until = max(flushed_until, operation.completed)
        elif name in _POPS and operation.outcome == "unknown":
            unknown_pops[_tag(operation.args[1])] += 1
        elif name in _POPS and isinstance(reply, list | bytes):
            found[reply[1] if isinstance(reply, list) else reply] += 1
        elif name in (b"LRANGE", b"LMOVE", b"BLMOVE") and isinstance(reply, list | bytes):
            present_at |= dict.fromkeys(reply if isinstance(reply, list) else [reply], operation.invoked)
        for key, item in _pushed_by(operation):
            group_of[item] = _tag(key)
            pushed_at[item] = present_at[item] = operation.invoked
    if twice := [item for item, count in found.items() if count > 1]:
        yield f"list items are duplicated or were delivered twice: {twice}"
    for item in sorted(group_of.keys() - found.keys()):
        may_be_flushed = present_at[item] <= flushed_until and pushed_at[item] <= last_flush_at
        if excuses.grant("missing element (flush)", may_be_flushed) or is_excused(item):
            continue
        unknown_pops[group_of[item]] -= 1
        if not excuses.grant("missing element (unanswered pop)", unknown_pops[group_of[item]] >= 0):
            yield f"the list item {item!r} is lost, and no flush or unanswered pop is left to explain it"


def pushed_count(operations: Sequence[Operation]) -> int:
    """Returns the number of items that `violations` looks for."""
    return sum(len(_pushed_by(operation)) for operation in operations)


def _pushed_by(operation: Operation) -> list[tuple[bytes, bytes]]:
    """Returns the items that an operation has certainly pushed, each after its key."""
    if operation.outcome != "applied" or isinstance(operation.reply, model.Failure):
        return []
    commands = model.commands_of(operation.args) if operation.args[0] in model.TRANSACTIONS else [operation.args]
    return [(args[1], item) for args in commands if args[0] in (b"LPUSH", b"RPUSH") for item in args[2:]]


def narrow_woken_pops(operations: Sequence[Operation], excuses: Excuses) -> None:
    """Reduces a blocking pop to the list that served it, if a transaction may have filled several of its lists at once.

    As in Redis, the list that was pushed to first then serves it, whereas the model takes its first non-empty list.
    """
    transactions = [operation for operation in operations if operation.args[0] in model.TRANSACTIONS]
    for pop in operations:
        if pop.args[0] in _POPS & model.BLOCKING and isinstance(pop.reply, list):
            concurrent = (
                each for each in transactions if each.invoked < pop.completed and pop.invoked < each.completed
            )
            if any(len(set(model.keys_of(each.args)) & set(model.keys_of(pop.args))) > 1 for each in concurrent):
                excuses.grant("pop from a later list (transaction)", pop.reply[0] != pop.args[1])
                pop.args = (pop.args[0], pop.reply[0], pop.args[-1])


def _tag(key: bytes) -> bytes:
    """Returns the prefix that the keys of one group share."""
    return key.partition(b"}")[0].partition(b":")[0]
