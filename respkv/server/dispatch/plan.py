"""Plans a transaction: decides which shard executes each of its commands.

All keys, including watched ones, must be on one shard, which executes its commands as one atomic operation. A
keyspace-wide command (DBSIZE, KEYS, SCAN, RANDOMKEY, FLUSHALL, FLUSHDB) does that shard's part inside this operation.
Unless the transaction was aborted there, each other shard then does its parts as one operation. Commands about the
server run on this node at the end. A transaction without data commands may watch keys on several shards.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress

from respkv import errors
from respkv.commands.core.fanout import Part
from respkv.commands.core.table import Spec, spec_keys
from respkv.config import Config
from respkv.keyspace.system import client_key
from respkv.reply import Reply, RespError
from respkv.server.auth.access import Access
from respkv.server.clients.connection import Connection
from respkv.server.dispatch.scope import CROSS_DATABASE, check_databases, check_sort_patterns, parse_database
from respkv.server.dispatch.shards import check_admission
from respkv.server.events.flushes import FLUSHES, flush_logger
from respkv.server.routing import SlotRouter
from respkv.server.session.request import Request
from respkv.shard.protocol.runs import sent_by
from respkv.shard.protocol.transaction import Watched


class ShardWork:
    """One shard's part of a transaction: it executes `commands` if the `watched` keys are unchanged."""

    def __init__(self) -> None:
        self.watched: list[Watched] = []
        self.commands: list[list[bytes]] = []
        self.is_write = False

    def add(self, spec: Spec, args: list[bytes]) -> int:
        """Adds a command and returns the index of its reply in the shard's result."""
        self.is_write = self.is_write or spec.is_write or spec.group == "scripting"
        self.commands.append(args)
        return len(self.commands) - 1


class Plan:
    """The assignment of a transaction's commands to shards. A position is an index into `requests`.

    Raises CROSSSLOT, MOVED or EXECABORT if the transaction as a whole cannot run.

    Attributes:
        work: the part of each shard, by shard ID.
        first: the shards that execute first. If one of them aborts, nothing else is executed.
        keyed: (position, shard, index in the shard's result) for each command with keys.
        fanned_out: (position, parts, each part's index in its shard's result) for each keyspace-wide command.
        local: the positions of the commands about the server.
        rejected: (position, error) for each command that the client may not run any more.
        databases: the selected database after each command.
        flushes: (position, function that logs the reply) for each FLUSHALL and FLUSHDB.
    """

    def __init__(
        self,
        connection: Connection,
        requests: Sequence[Request],
        watched: Collection[Watched],
        *,
        router: SlotRouter,
        access: Access,
        config: Config,
    ) -> None:
        self._session = session = connection.session
        self._router = router
        self._config = config
        self.requests = requests
        self.work: dict[int, ShardWork] = {}
        self.keyed: list[tuple[int, int, int]] = []
        self.fanned_out: list[tuple[int, list[Part], list[int]]] = []
        self.local: list[int] = []
        self.rejected: list[tuple[int, Reply]] = []
        self.databases: list[int] = []
        self.flushes: list[tuple[int, Callable[[Reply], None]]] = []
        for each in watched:
            self._work_of(router.shard_of(client_key(each.key)[1])).watched.append(each)
        data_requests = [request for request in requests if request.spec.kind == "data"]
        if keys := [key for request in data_requests for key in spec_keys(request.spec, request.args)]:
            self._work_of(router.owning_shard(session, keys).shard)
        if len(self.work) > 1 and data_requests:
            raise errors.cross_slot()
        self.first = list(self.work)
        database = session.database
        for position, request in enumerate(requests):
            try:
                access.check_queued(connection, request.spec, request.args)
                check_sort_patterns(router, session, request)
                self._assign(position, request, database)
                if request.spec.name == "select":
                    with suppress(RespError):  # SELECT reports the error when it runs
                        database = parse_database(config, session, "select", request.args[1])
            except RespError as error:
                self.rejected.append((position, error.with_traceback(None)))
            self.databases.append(database)
        self._check_admission()

    @property
    def others(self) -> list[int]:
        """The shards that execute after those in `first`."""
        return [shard for shard in self.work if shard not in self.first]

    def _work_of(self, shard: int) -> ShardWork:
        work = self.work.get(shard)
        if work is None:
            work = self.work[shard] = ShardWork()
        return work

    def _assign(self, position: int, request: Request, database: int) -> None:
        spec, args, router = request.spec, request.args, self._router
        if spec.kind == "server":
            self.local.append(position)
            return
        if spec.name in CROSS_DATABASE:
            check_databases(self._config, self._session, request)
        keys = spec_keys(spec, args)
        if keys or spec.fan_out is None:  # without keys the key count is wrong, and any shard can report that
            shard = router.shard_of(keys[0]) if keys else next(iter(self.work), 0)
            self.keyed.append((position, shard, self._work_of(shard).add(spec, sent_by(database, b"", args))))
            return
        parts = router.split(spec.fan_out, args, router.keyless_targets(self._session, spec))
        indexes = [self._work_of(shard).add(spec, sent_by(database, b"", words)) for shard, words in parts]
        self.fanned_out.append((position, parts, indexes))
        if spec.name in FLUSHES:
            self.flushes.append((position, flush_logger(self._session, spec.name, database)))

    def _check_admission(self) -> None:
        """Raises EXECABORT unless every shard admits the commands that are assigned to it."""
        assigned = [(position, shard) for position, shard, _ in self.keyed]
        assigned += [(position, shard) for position, parts, _ in self.fanned_out for shard, _ in parts]
        try:
            for position, shard in assigned:
                check_admission(self._router.handles[shard], self.requests[position].spec)
        except RespError as error:
            raise errors.exec_abort_because(error) from None
