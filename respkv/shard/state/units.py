"""Executes the units of a merged pipeline (`respkv.server.dispatch.cross_shard.merged`) as if they had come singly.

Blocked clients are served between them, and each is timed for the slow log.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import islice, repeat
from typing import TypeVar

from respkv.keyspace.changes import ample_bytes
from respkv.keyspace.db import Db
from respkv.scripting import Ended
from respkv.shard.protocol.cross_shard import is_resubmitted
from respkv.shard.protocol.transaction import Transaction, aborted_at, exec_args
from respkv.shard.state.script_calls import ScriptAborted
from respkv.system.clock import Clock

T = TypeVar("T")


def _unit_at(transaction: Transaction, first: int, size: int) -> list[bytes]:
    """Returns the unit of `size` commands from the index `first` on, as one command."""
    own = transaction.commands[first : first + size]
    return own[0] if size == 1 else exec_args([], own)


class UnitRunner:
    """Runs merged pipelines in `db`.

    `serve` serves the blocked clients whose keys have received data. `on_slow` gets each command or transaction that
    has taken at least `slow_s()`, and its duration.
    """

    def __init__(
        self,
        db: Db,
        clock: Clock,
        slow_s: Callable[[], float],
        serve: Callable[[], None],
        on_slow: Callable[[list[bytes], float], None],
    ) -> None:
        self._db = db
        self._slow_s = slow_s
        self._now = clock.now
        self._serve = serve
        self._on_slow = on_slow

    def run(
        self,
        transaction: Transaction,
        commands: Iterable[list[bytes]],
        execute: Callable[[Iterable[list[bytes]]], list[T]],
        end_unit: Callable[[int], None],
        delegate: Callable[[list[bytes]], T | None] = lambda _command: None,
        await_others: Callable[[], None] = lambda: None,
    ) -> list[T]:
        """Returns a result for each command of `transaction` that has run.

        No further unit runs after `slow_run_s`, or once the entry is large.

        Args:
            commands: yields those commands.
            execute: executes a unit, and returns a result for each command.
            end_unit: is called after each unit, with the number of commands so far.
            delegate: may pass a unit of one command to another shard, which then times it, and return its result.
            await_others: is called between units, and may wait for other shards, so that their time counts too.
        """
        db, remaining, results = self._db, iter(commands), list[T]()
        until, ample = self._worked_until() + db.tunables.slow_run_s, ample_bytes(db.tunables)
        if db.observer is not None:  # each command has its own NOLOOP mark, which a blocked client's must not inherit
            db.observer.writer = b""
        self._serve_blocked()  # the coordinator asks for that with an empty pipeline
        for index, size in enumerate(transaction.unit_sizes or repeat(1, len(transaction.commands))):
            may_stop = index > 0 and transaction.unit_sizes is not None
            if may_stop:
                await_others()
            began_at = self._worked_until()
            if may_stop and (began_at > until or (db.batch is not None and db.batch.put_bytes >= ample)):
                break
            unit: Iterable[list[bytes]] = [next(remaining)] if size == 1 else islice(remaining, size)
            if isinstance(unit, list) and (delegated := delegate(unit[0])) is not None:
                results.append(delegated)
                end_unit(len(results))
                continue
            try:
                results += execute(unit)
            except ScriptAborted as aborted:
                timing = _unit_at(transaction, len(results), size), self._worked_until() - began_at
                raise Ended(
                    aborted_at(index, aborted.reply), None if is_resubmitted(aborted.reply) else timing
                ) from None
            end_unit(len(results))
            self._serve_blocked()
            if (took_s := self._worked_until() - began_at) >= self._slow_s():
                self._on_slow(_unit_at(transaction, len(results) - size, size), took_s)
        return results

    def _serve_blocked(self) -> None:
        if self._db.ready and self._db.batch is not None:
            self._serve()

    def _worked_until(self) -> float:
        """Returns the time on a clock that stops while the execution waits for the log."""
        return self._now() - (0.0 if self._db.batch is None else self._db.changes.log_wait_s)
