"""Checks that no list item is lost or delivered twice.

If a client disconnects during a blocking pop, the item that it was served is pushed back. The item is then briefly
absent, which no order of single commands explains. Items are therefore counted instead; each is pushed only once.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence

from tests.sim.checks import model
from tests.sim.checks.linearizable import FOREVER, Operation

_POPS = frozenset((b"LPOP", b"RPOP", b"BLPOP", b"BRPOP"))


def violations(operations: Sequence[Operation], left: Sequence[Operation]) -> Iterator[str]:
    """Yields a report if items are missing or duplicated. `left` holds the final read of every list."""
    found = Counter(item for read in left if read.args[0] == b"LRANGE" for item in read.reply)
    pushed: set[bytes] = set()
    unknown_pops = 0.0  # the number of pops with an unknown outcome
    for operation in operations:
        name = operation.args[0]
        if operation.outcome == "applied" and not isinstance(operation.reply, model.Failure):
            commands = model.commands_of(operation.args) if name in model.TRANSACTIONS else [operation.args]
            pushed.update(item for args in commands if args[0] in (b"LPUSH", b"RPUSH") for item in args[2:])
        if name in model.CLEARS:
            unknown_pops = FOREVER
        elif name in _POPS and operation.outcome == "unknown":
            unknown_pops += 1
        elif name in _POPS and operation.outcome == "applied" and isinstance(operation.reply, list | bytes):
            found[operation.reply[1] if isinstance(operation.reply, list) else operation.reply] += 1
    if twice := [item for item, count in found.items() if count > 1]:
        yield f"list items are duplicated or were delivered twice: {twice}"
    if len(lost := pushed - found.keys()) > unknown_pops:
        yield f"{len(lost)} list items are lost, with only {unknown_pops:.0f} unknown pops: {sorted(lost)}"


def narrow_woken_pops(operations: Sequence[Operation]) -> None:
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
                pop.args = (pop.args[0], pop.reply[0], pop.args[-1])


def without_abandoned_pops(operations: Sequence[Operation], abandoned_pops: Sequence[Operation]) -> list[Operation]:
    """Returns the operations that touch no key to which an item may have been pushed back."""
    touched = {_tag(key) for operation in abandoned_pops for key in model.keys_of(operation.args)}
    return [op for op in operations if not touched or touched.isdisjoint(map(_tag, model.keys_of(op.args)))]


def _tag(key: bytes) -> bytes:
    """Returns the prefix that the keys of one group share."""
    return key.partition(b"}")[0].partition(b":")[0]
