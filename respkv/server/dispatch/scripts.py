"""Gives scripts access to the server that they run on: ACL checks, Pub/Sub and server commands such as INFO."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from types import SimpleNamespace
from typing import Any, Final, cast

from respkv.commands.core.table import Spec
from respkv.config.live import Live
from respkv.keyspace.db import Db
from respkv.replies import errors
from respkv.replies.reply import Reply, RespError
from respkv.server.auth.access import Access
from respkv.server.auth.renaming import RenamedCommands
from respkv.server.dispatch.call import ScriptCall
from respkv.server.dispatch.debug_flags import DebugFlags
from respkv.server.dispatch.handlers import Handlers
from respkv.server.dispatch.scope import sort_pattern_error
from respkv.server.dispatch.script_loader import ScriptLoader
from respkv.server.dispatch.strict import needs_cluster_support
from respkv.server.events.changes import Feed
from respkv.server.events.follow_ups import Done, FollowUp
from respkv.server.events.monitor import Monitors
from respkv.server.events.script_messages import ScriptMessages
from respkv.server.limits.standby import StandbyGuard
from respkv.server.metrics.timekeeper import Timekeeper
from respkv.server.routing import SlotRouter
from respkv.server.session.session import Session
from respkv.shard.pipeline.callers import Caller

_INFORMATIONAL: Final = frozenset((
    "info", "lastsave", "lolwut", "memory|doctor", "memory|malloc-stats", "memory|stats",
    "slowlog|get", "slowlog|len", "slowlog|reset",
    "pubsub|channels", "pubsub|numpat", "pubsub|numsub", "pubsub|shardchannels", "pubsub|shardnumsub",
    "cluster|countkeysinslot", "cluster|getkeysinslot", "cluster|info", "cluster|keyslot", "cluster|myid",
    "cluster|myshardid", "cluster|nodes", "cluster|replicas", "cluster|shards", "cluster|slaves", "cluster|slots",
    "command|count", "command|docs", "command|getkeys", "command|getkeysandflags", "command|info", "command|list",
))  # fmt: skip
"""The server commands that scripts may call. They change no data and reply immediately."""
_DEBUG_SUBCOMMANDS: Final = frozenset((b"ERROR", b"LOG", b"PROTOCOL", b"SLEEP"))
"""The DEBUG subcommands that scripts may call after DEBUG SET-DISABLE-DENY-SCRIPTS."""


class ScriptBridge:
    """Serves one shard's scripts when they need more than its keys: ACL checks, PUBLISH, INFO and statistics.

    It implements the protocol `ScriptServer`, through which the shard's state machine reaches the server.
    """

    def __init__(
        self,
        shard: int,
        *,
        config: Live,
        router: SlotRouter,
        access: Access,
        renamed: RenamedCommands,
        timekeeper: Timekeeper,
        monitors: Monitors,
        feed: Feed,
        messages: ScriptMessages,
        debug_flags: DebugFlags,
        handlers: Handlers,
        standby: StandbyGuard,
    ) -> None:
        self.renamed = renamed
        self.is_sharded = len(router.owning_handles) > 1
        self.is_standby = False
        self._standby = standby
        self._shard = shard
        self._router = router
        self._timekeeper = timekeeper
        self._monitors = monitors
        self._feed = feed
        self._config = config
        self._access = access
        self._messages = messages
        self._loader = ScriptLoader(shard, router)
        self._debug_flags = debug_flags
        self._handlers = handlers

    def has(self, keys: Sequence[bytes]) -> bool:
        for key in keys:  # noqa: SIM110 - a generator costs more than the check
            if self._router.shard_of(key) != self._shard:
                return False
        return True

    def denial(self, user: bytes | None, spec: Spec, args: list[bytes], database: int) -> RespError | None:
        if user is None:
            return None
        denial = self._access.denial_in_script(user, spec, args, database)
        if denial is not None or not spec.routing.derives_keys:
            return denial
        return sort_pattern_error(self._access.users[user], spec, args, database)

    def standby_refusal(self, spec: Spec, args: list[bytes], database: int) -> RespError | None:
        return self._standby.refusal(spec, args, database)

    def prefix_denial(
        self, user: bytes, spec: Spec, args: list[bytes], prefixes: Sequence[bytes], writes: bool
    ) -> RespError | None:
        return self._access.prefix_denial(user, spec, args, prefixes, writes)

    def permits(self, spec: Spec, args: list[bytes]) -> bool:
        return self._debug_flags.scripts_may_debug and spec.name == "debug" and args[1].upper() in _DEBUG_SUBCOMMANDS

    def has_one_database(self) -> bool:
        return self._config.config.cluster_databases == 1

    def has_one_master(self) -> bool:
        return len(self._router.masters()) == 1

    def load_on_other_shards(self, body: bytes, db: Db, on_loaded: Callable[[], None]) -> None:
        def load(done: Done) -> None:
            def end() -> None:
                on_loaded()
                done()

            self._loader.load(body, end)

        db.when_applied(FollowUp(self._position(), load))

    def publish(self, args: list[bytes], db: Db) -> Reply:
        return self._messages.publish(self._shard, db, args, self._position())

    def _position(self) -> int:
        """Returns the index of the running script's command among those of the execution."""
        machine = self._router.handles[self._shard].state.writer
        assert machine is not None
        return machine.position()

    def run(self, spec: Spec, args: list[bytes], db: Db, *, clustered: bool) -> Reply:
        if not clustered and self._config.config.strict_standalone and needs_cluster_support(spec):
            raise errors.KnownError.CLUSTER_DISABLED.error()
        if spec.name not in _INFORMATIONAL and not spec.name.endswith("|help") and not self.permits(spec, args):
            raise errors.generic("This Redis command is not allowed from script")
        session = Session(cluster_view=clustered, user=self._access.initial_user(), authenticated=True)
        session.database = db.number
        session.is_unix = True  # it has no local address, so CLUSTER reports the configured ones
        connection = cast("Any", SimpleNamespace(session=session, is_local=False))  # all that these handlers use
        return cast("Reply", self._handlers.run(ScriptCall(spec, args, connection, Caller(), 0, in_transaction=True)))

    def report_read(self, mark: bytes, keys: Iterable[bytes]) -> None:
        if own := [key for key in keys if self._router.shard_of(key) == self._shard]:
            self._feed.script_read(self._shard, mark, own)

    def called(self, spec: Spec, args: list[bytes], database: int, seconds: float) -> None:
        self._timekeeper.called(spec, args, database, seconds)
        if self._monitors.connections:
            self._monitors.show("lua", spec, args, database)

    def failed(self, spec: Spec | None, error: RespError, *, ran: bool) -> None:
        self._timekeeper.stats.error(spec, error, ran=ran)
