"""Runs a leader's slow queries in the background, one at a time, so that they delay neither writes nor other reads.

The client's node sends a query in `QUERY_OP`. Without a ticket, the shard tries it briefly, and otherwise replies
`QUERY_RUNNING`. The node then polls with a *ticket* until it gets the reply. The first poll starts the query on
the applied state. That is recent enough, because a poll is a linearizable read.

A ticket is a random name of `NAME_BYTES` for the client's command, followed by the number of the node's attempt. A new
attempt replaces the earlier one, which would otherwise delay all other queries until it was abandoned.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from respkv.keyspace.suspension import Suspender
from respkv.keyspace.values import ColdRead
from respkv.replies import errors
from respkv.replies.reply import Reply
from respkv.search.pin import PinLost
from respkv.shard.protocol.runs import QUERY_RUNNING

ABANDONED_AFTER_S: Final = 5.0
NAME_BYTES: Final = 16
PINS_MAX: Final = 10
"""A query fails once it has lost this many pins."""


@dataclass(slots=True)
class SlowQuery:
    """`has_failed` means that the query has hit corruption or a bug, which only an execution can handle."""

    ticket: bytes
    args: list[bytes]
    polled_at: float = 0.0
    reply: Reply = None
    pins_lost: int = 0
    is_done: bool = False
    has_failed: bool = False


class SlowQueries:
    """The slow queries of one replica.

    Args:
        run: executes a query, which the given suspender suspends.
        now: the clock, in seconds.
        on_work: called when `advance` has something to do.
    """

    def __init__(
        self, run: Callable[[list[bytes], Suspender], Reply], now: Callable[[], float], on_work: Callable[[], None]
    ) -> None:
        self.suspender = Suspender(now)
        self._run = run
        self._now = now
        self._on_work = on_work
        self._queries: dict[bytes, SlowQuery] = {}  # by the name in their ticket, oldest first
        self._running: SlowQuery | None = None

    def __len__(self) -> int:
        return len(self._queries)

    def poll(self, ticket: bytes, args: list[bytes], run_failed: Callable[[], Reply]) -> Reply:
        """Returns a query's reply, or `QUERY_RUNNING`. If the query has failed, it calls `run_failed`."""
        name = ticket[:NAME_BYTES]
        query = self._queries.get(name)
        if query is None or query.ticket != ticket:
            query = self._queries[name] = SlowQuery(ticket, args)
        query.polled_at = self._now()
        if not query.is_done:
            self._on_work()
            return QUERY_RUNNING
        reply = run_failed() if query.has_failed else query.reply
        self._queries.pop(name, None)
        return reply

    def advance(self, *, may_begin: bool) -> None:
        """Works for up to one time slice. No query `may_begin` while background indexing is in the middle of a step."""
        polled_since = self._now() - ABANDONED_AFTER_S
        self._queries = {name: query for name, query in self._queries.items() if query.polled_at > polled_since}
        if self._running is None:
            self._running = next((query for query in self._queries.values() if may_begin and not query.is_done), None)
            if self._running is not None and self.suspender.begin(partial(self._execute, self._running)):
                self._running = None
        elif self._queries.get(self._running.ticket[:NAME_BYTES]) is not self._running:
            self._abandon()
        elif self.suspender.resume():
            self._running = None

    def _execute(self, query: SlowQuery) -> None:
        try:
            query.reply = self._run(query.args, self.suspender)
        except ColdRead as cold:  # of an internal key, such as the definition; a pin waits for documents itself
            self.suspender.wait_for(cold.fetch)
            return
        except PinLost:
            query.pins_lost += 1
            if query.pins_lost < PINS_MAX:
                return
            query.reply = errors.query_disturbed()
        except Exception:  # noqa: BLE001 - raised again in an execution
            query.has_failed = True
        query.is_done = True

    def _abandon(self) -> None:
        self.suspender.abandon()
        self._running = None

    def clear(self) -> None:
        """Forgets all queries. The next poll for one starts it again."""
        self._abandon()
        self._queries.clear()
