"""Gives scripts access to the server that they run on: ACL checks, Pub/Sub and commands about the server."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from types import SimpleNamespace
from typing import Any, Final, cast

from respkv import errors
from respkv.commands.core.table import Spec
from respkv.reply import Reply, RespError
from respkv.server.dispatch.call import Call, CommandContext, run_handler
from respkv.server.dispatch.scope import sort_pattern_error
from respkv.server.session.session import Session
from respkv.shard.pipeline.batcher import DiscardingCaller

_INFORMATIONAL: Final = frozenset((
    "info", "lastsave", "lolwut",
    "command|count", "command|docs", "command|getkeys", "command|getkeysandflags", "command|info", "command|list",
))  # fmt: skip
"""The server commands that scripts may call. They change nothing and reply immediately."""
_DEBUG_SUBCOMMANDS: Final = frozenset((b"ERROR", b"LOG", b"PROTOCOL", b"SLEEP"))
"""The DEBUG subcommands that scripts may call after DEBUG SET-DISABLE-DENY-SCRIPTS."""


class ScriptBridge:
    """Serves the scripts of one shard. It calls command handlers, so it has the same context as they do.

    The protocol that it implements, with a description of each method, is in `respkv.shard.state.script_calls`.
    """

    def __init__(self, context: CommandContext, shard: int) -> None:
        self.renamed = context.renamed
        self._context = context
        self._shard = shard
        self._router = context.router
        self._timekeeper = context.timekeeper

    def has(self, keys: Sequence[bytes]) -> bool:
        router = self._router
        return router.only_handle is not None or all(router.shard_of(key) == self._shard for key in keys)

    def denial(self, user: bytes | None, spec: Spec, args: list[bytes]) -> RespError | None:
        access, is_sharded = self._context.access, self._router.only_handle is None
        if user is None:
            return sort_pattern_error(None, spec, args, is_sharded=is_sharded)
        denial = access.denial_in_script(user, spec, args)
        return denial or sort_pattern_error(access.users[user], spec, args, is_sharded=is_sharded)

    def permits(self, args: list[bytes]) -> bool:
        return self._context.scripts_may_debug and args[0] == b"DEBUG" and args[1].upper() in _DEBUG_SUBCOMMANDS

    def has_one_database(self) -> bool:
        return self._context.config.config.cluster_databases == 1

    def load_on_other_shards(self, body: bytes) -> None:
        for shard, handle in enumerate(self._router.handles):
            if shard != self._shard and handle.restriction is None:
                handle.write(DiscardingCaller(), 0, [b"SCRIPT", b"LOAD", body])

    def run(self, spec: Spec, args: list[bytes], when_applied: Callable[[Callable[[], None]], None]) -> Reply:
        context = self._context
        if spec.name in ("publish", "spublish"):
            sharded = spec.name == "spublish"
            when_applied(partial(self._publish, args[1], args[2], sharded=sharded))
            return context.channels.audience(args[1], sharded=sharded)
        if spec.name not in _INFORMATIONAL and not self.permits(args):
            raise errors.generic("This Redis command is not allowed from script")
        session = Session(cluster_view=False, user=context.access.initial_user(), authenticated=True)
        connection = cast("Any", SimpleNamespace(session=session, is_local=False))  # all that these handlers use
        return cast(
            "Reply", run_handler(Call(spec, args, context, connection, DiscardingCaller(), 0, in_transaction=True))
        )

    def called(self, spec: Spec, args: list[bytes], database: int, seconds: float) -> None:
        self._timekeeper.called(spec, args, seconds)
        if self._context.monitors:
            self._context.monitors.show("lua", spec, args, database)

    def failed(self, spec: Spec | None, error: RespError, *, ran: bool) -> None:
        self._timekeeper.stats.error(spec, error, ran=ran)

    def _publish(self, channel: bytes, message: bytes, *, sharded: bool) -> None:
        messaging = self._context.messaging
        self._context.channels.deliver(channel, message, sharded=sharded)
        if not messaging.has_no_peers:
            messaging.publish_to_peers(channel, message, sharded=sharded, done=lambda _count: None)
