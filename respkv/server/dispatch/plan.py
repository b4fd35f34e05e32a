"""What of a transaction goes to which shard.

All keys, watched ones included, are on one shard, its *home*: what is done there is one operation, atomic. Commands
about the whole keyspace (DBSIZE, KEYS, SCAN, RANDOMKEY, FLUSHALL, FLUSHDB) do their part at home within it; the other
shards do theirs afterwards, each as one operation, if the first was not called off. Commands about the server are run
here at the end. A transaction without any keys has no home; keys that it watches may then be on several shards.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from respkv import errors
from respkv.cluster.slots import slot_of
from respkv.commands.core.fanout import Part as SpreadPart
from respkv.commands.core.table import Spec, spec_keys
from respkv.keyspace.system import client_key
from respkv.reply import Reply, RespError
from respkv.server.dispatch.reach import NAMING, check_databases, check_reach, database_for
from respkv.server.dispatch.router import check_refusal, home_of
from respkv.server.events.flushes import FLUSHES, flush_logger
from respkv.shard.protocol.runs import sent_by
from respkv.shard.protocol.transaction import Watched

if TYPE_CHECKING:
    from respkv.server.clients.connection import Connection


class ShardWork:
    """What one shard is asked: `commands`, if the `watched` keys are as they were."""

    def __init__(self) -> None:
        self.watched: list[Watched] = []
        self.commands: list[list[bytes]] = []
        self.is_write = False

    def add(self, spec: Spec, args: list[bytes]) -> int:
        """The place that the reply will have."""
        self.is_write = self.is_write or spec.is_write or spec.group == "scripting"
        self.commands.append(args)
        return len(self.commands) - 1


class Plan:
    """Who does what. Raises CROSSSLOT, MOVED, and what else forbids the whole.

    first   shards that are asked first: if one says no, nothing is done
    work what each shard is asked
    places  for the commands with keys: position, shard, place in its part
    spread  for the commands about the whole keyspace: position, parts, and the place of each part in its part
    here    positions of the commands about the server
    refused position and error of those that the client may not run any more
    databases   in which one the client is behind each command
    flushes position of each FLUSHALL and FLUSHDB, and the function that logs its reply
    """

    def __init__(
        self, connection: Connection, commands: Sequence[tuple[Spec, list[bytes]]], watched: Collection[Watched]
    ) -> None:
        self._connection = connection
        self.commands = commands
        self.work: dict[int, ShardWork] = {}
        self.places: list[tuple[int, int, int]] = []
        self.spread: list[tuple[int, list[SpreadPart], list[int]]] = []
        self.here: list[int] = []
        self.refused: list[tuple[int, Reply]] = []
        self.databases: list[int] = []
        self.flushes: list[tuple[int, Callable[[Reply], None]]] = []
        shard_of = connection.server.topology.slots
        for each in watched:
            self._work_of(shard_of[slot_of(client_key(each.key)[1])]).watched.append(each)
        keys = [key for spec, args in commands if spec.kind == "data" for key in spec_keys(spec, args)]
        if keys:
            self._work_of(home_of(connection, keys).shard)
        if len(self.work) > 1 and any(spec.kind == "data" for spec, _ in commands):
            raise errors.cross_slot()
        self.first = list(self.work)
        database = connection.session.database
        for position, (spec, args) in enumerate(commands):
            try:
                connection.server.access.check_queued(connection, spec, args)
                check_reach(connection, spec, args)
                self._place(position, spec, args, database)
                if spec.name == "select":
                    with suppress(RespError):  # it says so when it is run
                        database = database_for(connection, "select", args[1])
            except RespError as error:
                self.refused.append((position, error.with_traceback(None)))
            self.databases.append(database)
        self._check_writable()

    @property
    def others(self) -> list[int]:
        """The shards that are asked after the first."""
        return [shard for shard in self.work if shard not in self.first]

    def _work_of(self, shard: int) -> ShardWork:
        part = self.work.get(shard)
        if part is None:
            part = self.work[shard] = ShardWork()
        return part

    def _place(self, position: int, spec: Spec, args: list[bytes], database: int) -> None:
        if spec.kind == "server":
            self.here.append(position)
            return
        if spec.name in NAMING:
            check_databases(self._connection, spec, args)
        keys = spec_keys(spec, args)
        if keys or spec.spread is None:  # without them any shard can tell what is wrong
            shard = self._connection.server.topology.slots[slot_of(keys[0])] if keys else next(iter(self.work), 0)
            self.places.append((position, shard, self._work_of(shard).add(spec, sent_by(database, b"", args))))
            return
        server = self._connection.server
        proposers = server.concerned(self._connection.session, spec)
        parts = spec.spread.split(args, slot_of, server.topology.slots, [proposer.shard for proposer in proposers])
        places = [self._work_of(shard).add(spec, sent_by(database, b"", words)) for shard, words in parts]
        self.spread.append((position, parts, places))
        if spec.name in FLUSHES:
            self.flushes.append((position, flush_logger(self._connection.session, spec.name, database)))

    def _check_writable(self) -> None:
        """All shards take what they are to write. Raises EXECABORT."""
        proposers = self._connection.server.proposers
        asked = [(position, shard) for position, shard, _ in self.places]
        asked += [(position, shard) for position, parts, _ in self.spread for shard, _ in parts]
        try:
            for position, shard in asked:
                check_refusal(proposers[shard], self.commands[position][0])
        except RespError as error:
            raise errors.exec_abort_because(error) from None
