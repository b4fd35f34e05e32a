"""Who waits for a key of one shard to have something, on its leader: BLPOP and the like.

A client's node sends the command as `BLOCK_OP`. If there is nothing to be had, the leader has a *ticket* in the line of
each key. Right behind a command, transaction or script that gives something to a key, the
leader runs the commands in its line, in the order in which they came, as long as the key has something. What they write
and answer is in the same entry as what has woken them: all of it happens, or nothing.

Tickets are in the leader's memory alone: `respkv.shard.pipeline.blocked` gives them to the next one. Whom entries have
served is known to every replica, `_SERVED_MAX` of them, so that no leader serves a client twice. A leader that does not
know enough says `UNKNOWN`.
"""

from __future__ import annotations

from bisect import insort
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from respkv import errors
from respkv.commands.core.table import resolve
from respkv.commands.core.waiting import for_key, from_now_on, wait_of, without_group
from respkv.keyspace.db import Db
from respkv.keyspace.system import client_key, prefix_of
from respkv.keyspace.values import LIST, SORTED_SET, STREAM
from respkv.reply import NULL_ARRAY, Reply, RespError
from respkv.shard.protocol.blocking import UNKNOWN, WAITING, Block, Withdraw
from respkv.shard.protocol.entry import decode_replies
from respkv.shard.protocol.runs import command_of, sent_alike

_SERVED_MAX: Final = 10_000
_TYPES: Final = {"list": LIST, "sorted-set": SORTED_SET, "stream": STREAM}

Name = tuple[str, int]
"""Of a ticket: the client's node, and a number that this never uses again."""


class Ticket(NamedTuple):
    """`type`: of the values that the command takes from. `keys`: those for which it waits, as they are stored.
    `needs_group`: see `respkv.commands.core.waiting.Wait`."""

    arrived_ms: int
    name: Name
    command: list[bytes]
    type: int
    keys: list[bytes]
    needs_group: bool


Served = tuple[Name, Any]
"""A client, and the reply that it gets."""


class Lines:
    """Those of one shard. `applied`: the last entry before those of which this replica will know whom they serve.

    of_key      the tickets that wait for a key, the first to be served first
    known_from  the last entry that may have served clients of which this replica does not know
    """

    def __init__(self, applied: int) -> None:
        self.of_key: dict[bytes, list[Ticket]] = {}
        self._tickets: dict[Name, Ticket] = {}
        self.known_from = applied
        self._served: dict[Name, tuple[int, bytes]] = {}  # entries, and replies as these have them; the oldest first
        self._now_served: dict[Name, Any] = {}  # by the run that is under way
        self._changes: list[tuple[Ticket, bool]] = []  # in the last run, until it is applied; whether a ticket came

    # --- in a run

    def take_back(self) -> None:
        """The last run has come to nothing, unless its entry was applied."""
        for ticket, came in reversed(self._changes):
            (self._leave if came else self._come)(ticket)
        self.applied()

    def applied(self) -> None:
        """So was the last run's entry."""
        self._changes = []

    def block(self, args: list[bytes], db: Db, run: Callable[[list[bytes]], Reply]) -> Reply:
        """Runs the command of a client that may have to wait: the reply to `BLOCK_OP`."""
        node, number, arrived_ms, known, command = Block.decode(args)
        name, is_new = (node, number), known < 0
        if name in self._tickets:
            return [WAITING, db.engine.applied, *self._tickets[name].command]
        if not is_new:
            served = self._reply_to(name, known)
            if served is not None:
                known_reply: Reply = served if served is UNKNOWN else served[0]
                return known_reply
        reply = run(command)
        database, words = command_of(command)
        wait = wait_of(words)
        assert wait is not None
        stays = not is_new and isinstance(reply, RespError) and not wait.needs_group  # a key has another type by now
        if reply is not None and reply is not NULL_ARRAY and not stays:
            if not is_new:  # its node may ask more than once
                self._now_served[name] = reply
            return reply
        keys = [prefix_of(database) + key for key in dict.fromkeys(wait.keys)]
        if is_new:  # a command that is sent again has its stream ids resolved already
            command = sent_alike(command, from_now_on(db.database(database), words))
        ticket = Ticket(arrived_ms, name, command, _TYPES[resolve(words).group], keys, wait.needs_group)
        self._come(ticket)
        self._changes.append((ticket, True))
        return [WAITING, db.engine.applied, *command]

    def withdraw(self, args: list[bytes]) -> Reply:
        """The reply to `WITHDRAW_OP`."""
        node, number, known = Withdraw.decode(args)
        name = node, number
        if name in self._tickets:
            self._remove(self._tickets[name])
            return None
        served: Reply = self._reply_to(name, known)
        return served

    def _reply_to(self, name: Name, known: int) -> Any:
        """What a client without a ticket was served, alone in a list; None if it was not; or `UNKNOWN`."""
        if name in self._now_served:
            return [self._now_served[name]]
        if name in self._served:
            replies = decode_replies(self._served[name][1], 1)
            return [errors.timeout("the reply was too long to be kept")] if replies is None else replies
        return UNKNOWN if known < self.known_from else None

    def serve(self, db: Db, run: Callable[[list[bytes]], Reply]) -> None:
        """Runs the commands of those who wait for keys that may have got something, `db.ready`."""
        while db.ready:
            key = next(iter(db.ready))
            del db.ready[key]
            tickets = list(self.of_key.get(key, ()))
            if not db.exists(key):
                tickets = [ticket for ticket in tickets if ticket.needs_group]
            for ticket in tickets:
                found = db.type_of(key)
                if not (found or ticket.needs_group):
                    break
                if found != ticket.type and not ticket.needs_group:
                    continue
                words = for_key(command_of(ticket.command)[1], client_key(key)[1])
                reply = run(sent_alike(ticket.command, words))
                if ticket.needs_group and type(reply) is RespError:
                    reply = without_group(has_stream=found == ticket.type)
                if reply is not None and reply is not NULL_ARRAY:
                    self._remove(ticket)
                    self._now_served[ticket.name] = reply

    def take_served(self) -> list[Served]:
        """Whom the run has served; to be called at its end."""
        served, self._now_served = self._now_served, {}
        return list(served.items())

    def _come(self, ticket: Ticket) -> None:
        self._tickets[ticket.name] = ticket
        for key in ticket.keys:
            insort(self.of_key.setdefault(key, []), ticket)

    def _remove(self, ticket: Ticket) -> None:
        """In a run."""
        self._leave(ticket)
        self._changes.append((ticket, False))

    def _leave(self, ticket: Ticket) -> None:
        if self._tickets.pop(ticket.name, None) is None:
            return
        for key in ticket.keys:
            line = self.of_key[key]
            line.remove(ticket)
            if not line:
                del self.of_key[key]

    # --- what happens elsewhere

    def note(self, index: int, name: Name, reply: bytes) -> None:
        """Entry `index` has served this client: `respkv.shard.protocol.entry.encode_replies`."""
        self._served[name] = index, reply
        if len(self._served) > _SERVED_MAX:
            self.known_from = self._served.pop(next(iter(self._served)))[0]

    def clear(self) -> None:
        """This node does not lead any more."""
        self._tickets.clear()
        self.of_key.clear()
        self.applied()

    def lose(self, node: str) -> None:
        """The link to a node broke. It will send its tickets again."""
        for ticket in [ticket for name, ticket in self._tickets.items() if name[0] == node]:
            self._leave(ticket)
        self._changes = [(ticket, came) for ticket, came in self._changes if ticket.name[0] != node]
