"""Checks WATCH beyond linearizability: any write between WATCH and EXEC aborts, even one of the same value.

The model treats a transaction as one instant and sees only the watched key's value at that time. It cannot detect a key
that was changed and changed back, so this module checks that case separately.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from tests.sim.checks import model
from tests.sim.checks.linearizable import Operation

# The commands that always write their keys unless they fail.
_WRITES = frozenset((b"APPEND", b"DECR", b"DECRBY", b"GETSET", b"INCR", b"INCRBY", b"MSET"))


@dataclass(frozen=True, slots=True)
class WatchedExec:
    """An executed transaction whose client watched `key` by `watched_at` and sent EXEC no earlier than `sent_at`."""

    key: bytes
    watched_at: float
    sent_at: float
    operation: Operation


def violations(execs: Iterable[WatchedExec], operations: Iterable[Operation]) -> Iterator[str]:
    """Yields a report for each transaction that was executed although its key was certainly written after WATCH."""
    writes = [operation for operation in operations if _has_written(operation)]
    for watched in execs:
        for write in writes:
            is_between = watched.watched_at < write.invoked and write.completed < watched.sent_at
            if is_between and watched.key in model.keys_of(write.args):
                yield f"EXEC succeeded although its watched key was written:\n  {write}\n> {watched.operation}"
                break


def _has_written(operation: Operation) -> bool:
    is_plain_set = operation.args[0] == b"SET" and len(operation.args) == 3
    is_done = operation.outcome == "applied" and not isinstance(operation.reply, model.Failure)
    return is_done and (is_plain_set or operation.args[0] in _WRITES)
