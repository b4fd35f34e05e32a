"""Knows how long commands take: hands times to the counters, the slow log and the latency monitor.

What goes through `respkv.server.dispatch.general` is measured command by command. What `respkv.server.dispatch.batched`
runs itself costs too little for that: only a read whose value is not at hand is measured. The commands are counted, and
share the time that they took together, every `SHARE_S`. Who wants to know of commands that take less than
`EXACT_BELOW_US` gets all of them through dispatch (`exact`).

A write is run by the leader of its shard, which measures that (`Machine.slow_s`) and adds a slow one to its slow log.
What another node leads is measured here as far as this node works for it. A transaction is measured as a whole.

What takes `TOLD_S` or longer, and enters the slow log, is told in the node's log too (`slow_command`): by its name
only, since arguments may be secrets, and at most once per `TELL_EVERY_S`, with how many were not told since.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import structlog

from respkv.commands.core.table import COMMANDS, Spec, find
from respkv.config import Config
from respkv.keyspace.system import client_key
from respkv.raft.clock import Clock
from respkv.reply import RespError
from respkv.server.clients.connection import Connection
from respkv.server.metrics.latency import LatencyMonitor
from respkv.server.metrics.slowlog import Slowlog
from respkv.server.metrics.stats import Stats
from respkv.server.session.session import command_name
from respkv.shard.protocol.operations import EVICT_OP, EXPIRE_OP
from respkv.shard.protocol.runs import command_of
from respkv.shard.protocol.transaction import EXEC_OP

EXACT_BELOW_US: Final = 1000
COSTLY_S: Final = 0.00005
"""A command that takes as long does not share the time of others: most take a fifth of it."""
SHARE_S: Final = 0.025
TOLD_S: Final = 0.1
TELL_EVERY_S: Final = 1.0
_NEVER: Final = float("inf")
_SCRIPT: Final = "?:0"  # the address of what a script calls, as in Redis
TRANSACTION: Final = (b"EXEC", b"... (a transaction as a whole)")
_REMOVALS: Final = {EXPIRE_OP: "expire-cycle", EVICT_OP: "eviction-del"}

log = structlog.get_logger()


class Timekeeper:
    """One for a node. Times are in seconds unless they say otherwise."""

    def __init__(self, stats: Stats) -> None:
        self.stats = stats
        self.slowlog = Slowlog(0)
        self.latency = LatencyMonitor()
        self.exact = False
        self.slow_s = 0.0
        self.running: Spec | None = None  # what dispatch runs, once it has found that it may
        self.elsewhere = False  # and whether, as a command about data, not or not only on a shard that is led here
        self._slowlog_s = _NEVER
        self._latency_s = _NEVER
        self._told_at = -_NEVER
        self._untold = 0

    def configure(self, config: Config) -> None:
        slower_than_us = config.slowlog_slower_than_us
        self.exact = 0 <= slower_than_us < EXACT_BELOW_US
        self._slowlog_s = slower_than_us / 1e6 if slower_than_us >= 0 else _NEVER
        self._latency_s = config.latency_monitor_threshold_ms / 1000 or _NEVER
        self.slow_s = min(self._slowlog_s, self._latency_s)
        self.slowlog.length_max = config.slowlog_length_max
        self.latency.threshold_ms = config.latency_monitor_threshold_ms
        self.stats.tracking = config.latency_tracking

    def tick(self, late_s: float) -> None:
        """To be called every `SHARE_S`; `late_s` later than it should have been."""
        self.stats.share_time()
        explained = self.latency.explains(late_s)
        if late_s >= self._latency_s and not explained:
            self.latency.note("loop-stall", late_s)

    # -- commands

    def ran(self, connection: Connection, args: Sequence[bytes], seconds: float, *, later: bool) -> None:
        """Dispatch has done for a command what can be done at once; `later`: its shard does the rest, or all."""
        spec = self.running
        if spec is None:
            return
        elsewhere, self.elsewhere = self.elsewhere, False
        self.stats.ran(spec, seconds)
        if seconds >= self.slow_s and (elsewhere or not (later and spec.kind == "data")):
            self._slow(connection, spec, args, seconds)

    def took(self, connection: Connection, spec: Spec, args: Sequence[bytes], seconds: float) -> None:
        """A read that went another way took so long, which is more than the others with which it is counted."""
        self.stats.by_command[spec].seconds += seconds
        self.stats.together_s -= seconds
        if seconds >= self.slow_s:
            self._slow(connection, spec, args, seconds)

    def called(self, spec: Spec, args: Sequence[bytes], seconds: float) -> None:
        """A script has called a command, which took so long. It shares that with others, as long as it is little."""
        stats = self.stats
        stats.together[spec] += 1
        if seconds < COSTLY_S:
            stats.together_s += seconds
        else:
            stats.by_command[spec].seconds += seconds
        if seconds >= self.slow_s:
            self._slow(None, spec, args, seconds)

    def failed(self, args: Sequence[bytes], error: RespError, *, ran: bool = True) -> None:
        """A client is answered with an error; `ran` says whether `ran` was told of the command."""
        spec = find(args[0])
        if spec is not None and spec.subcommands and len(args) > 1:
            spec = spec.subcommands.get(args[1].lower(), spec)
        self.stats.error(spec, error, ran=ran)

    def applied_slowly(self, client: Any, args: Sequence[bytes], seconds: float) -> None:
        """A write took so long when it was applied; `client` has sent it."""
        args = command_of(list(args))[1]
        spec = COMMANDS.get(args[0])
        if spec is None:
            self._own_applied_slowly(client, args, seconds)
            return
        self.stats.by_command[spec].seconds += seconds
        self._slow(client, spec, args, seconds)

    def _own_applied_slowly(self, client: Any, args: Sequence[bytes], seconds: float) -> None:
        """The same for what no client can name: removals of keys, and a transaction as a whole."""
        if args[0] == EXEC_OP:
            self.log(client, TRANSACTION, seconds)
            self._slow(client, COMMANDS[b"EXEC"], TRANSACTION, seconds)
        elif args[0] in _REMOVALS:
            self.latency.note(_REMOVALS[args[0]], seconds)

    def _slow(self, client: Any, spec: Spec, args: Sequence[bytes], seconds: float) -> None:
        if "skip_slowlog" not in spec.flags:
            self.log(client, args, seconds)
        if seconds >= self._latency_s:
            self.latency.note("fast-command" if "fast" in spec.flags else "command", seconds)

    def log(self, client: Any, args: Sequence[bytes], seconds: float) -> None:
        """Adds to the slow log what took so long, if it is long enough."""
        if seconds >= self._slowlog_s:
            session = getattr(client, "session", None)
            address = session.address if session is not None else _SCRIPT if client is None else f"node {client}"
            args = [client_key(word)[1] for word in args]
            self.slowlog.add(args, seconds, address, session.name if session is not None else b"")
            if seconds >= TOLD_S:
                self._tell(args, seconds, address)

    def _tell(self, args: Sequence[bytes], seconds: float, address: str) -> None:
        now = Clock.now()
        if now - self._told_at < TELL_EVERY_S:
            self._untold += 1
            return
        command, ms = command_name(args), round(seconds * 1000)
        log.warning("slow_command", command=command, took_ms=ms, address=address, untold_before=self._untold)
        self._told_at, self._untold = now, 0
