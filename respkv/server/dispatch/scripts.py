"""What scripts reach of the server on which they run: users' rights, messages, and commands about the server."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final, cast

from respkv import errors
from respkv.cluster.slots import slot_of
from respkv.commands.core.table import Spec
from respkv.reply import Reply, RespError
from respkv.server.dispatch.reach import denial_of_reach
from respkv.server.dispatch.router import Call, run_here
from respkv.server.session.session import Session
from respkv.shard.pipeline.batcher import Nobody

if TYPE_CHECKING:
    from respkv.server.server import Server

_LIKE_CLIENTS: Final = frozenset((
    "info", "lastsave", "lolwut",
    "command|count", "command|docs", "command|getkeys", "command|getkeysandflags", "command|info", "command|list",
))  # fmt: skip
"""They only tell something, at once."""
_DEBUGS: Final = frozenset((b"ERROR", b"LOG", b"PROTOCOL", b"SLEEP"))
"""What scripts may do with DEBUG, if they may at all."""


class Surroundings:
    """Those of one shard: see `respkv.shard.state.script_calls`."""

    def __init__(self, server: Server, shard: int) -> None:
        self.renamed = server.renamed
        self._server = server
        self._shard = shard
        self._timekeeper = server.timekeeper
        self._is_only = len(server.proposers) == 1

    def has(self, keys: Sequence[bytes]) -> bool:
        return self._is_only or all(self._server.topology.slots[slot_of(key)] == self._shard for key in keys)

    def denial(self, user: bytes | None, spec: Spec, args: list[bytes]) -> RespError | None:
        server = self._server
        if user is None:
            return denial_of_reach(server, None, spec, args)
        denial = server.access.denial_in_script(user, spec, args)
        return denial or denial_of_reach(server, server.access.users[user], spec, args)

    def permits(self, args: list[bytes]) -> bool:
        return self._server.scripts_may_debug and args[0] == b"DEBUG" and args[1].upper() in _DEBUGS

    def has_one_database(self) -> bool:
        return self._server.config.config.cluster_databases == 1

    def tell_shards(self, body: bytes) -> None:
        for shard, proposer in enumerate(self._server.proposers):
            if shard != self._shard and proposer.refusal is None:
                proposer.write(Nobody(), 0, [b"SCRIPT", b"LOAD", body])

    def run(self, spec: Spec, args: list[bytes], when_applied: Callable[[Callable[[], None]], None]) -> Reply:
        server = self._server
        if spec.name in ("publish", "spublish"):
            sharded = spec.name == "spublish"
            when_applied(partial(self._publish, args[1], args[2], sharded=sharded))
            return server.channels.audience(args[1], sharded=sharded)
        if spec.name not in _LIKE_CLIENTS and not self.permits(args):
            raise errors.generic("This Redis command is not allowed from script")
        session = Session(cluster_view=False, user=server.access.newcomer(), authenticated=True)
        connection = cast("Any", SimpleNamespace(server=server, session=session, is_local=False))
        return cast("Reply", run_here(Call(connection, Nobody(), 0, args, in_transaction=True), spec))

    def called(self, spec: Spec, args: list[bytes], database: int, seconds: float) -> None:
        self._timekeeper.called(spec, args, seconds)
        if self._server.monitors:
            self._server.monitors.show("lua", spec, args, database)

    def failed(self, spec: Spec | None, error: RespError, *, ran: bool) -> None:
        self._timekeeper.stats.error(spec, error, ran=ran)

    def _publish(self, channel: bytes, message: bytes, *, sharded: bool) -> None:
        messaging = self._server.messaging
        self._server.channels.deliver(channel, message, sharded=sharded)
        if not messaging.alone:
            messaging.publish_elsewhere(channel, message, sharded=sharded, done=lambda _count: None)
