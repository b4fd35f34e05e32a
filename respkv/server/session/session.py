"""The state of one client: protocol, authentication, options and the fields that CLIENT LIST reports.

Times are in seconds on the monotonic clock.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Container, Sequence
from typing import Final

from respkv.acl.user import User
from respkv.commands.core.table import COMMANDS
from respkv.server.session.subscriptions import Subscriptions, TrackingState
from respkv.server.session.transaction import Transaction
from respkv.shard.protocol.transaction import Watched

# The modes of CLIENT REPLY: send every reply, skip the reply to the next command, or send none.
REPLY_ON: Final = 0
REPLY_SKIP: Final = 1
REPLY_OFF: Final = 2

_ids = itertools.count(1)


class Session:
    """The state of one client. `cluster_view` is true if it connected to the Redis Cluster listener.

    Without `client_id`, as on the Sentinel port, its ID is unique only in this process.
    """

    # An instance with over 30 attributes would otherwise get a dictionary of its own, which is larger and slower.
    __slots__ = (
        "address", "authenticated", "blocked", "claims_reserve", "cluster_view", "commands", "created_at", "database",
        "expects_debugger", "id", "is_tls", "is_unix", "known_masters", "last_args", "last_at",
        "late_batches", "lib_name", "lib_version", "local_address", "logged_in", "map_generation", "monitors", "name",
        "no_evict", "no_touch", "opened_generation", "poll_inspection", "protocol", "readonly", "received_bytes",
        "refused_generation", "replconf", "reply_mode", "sent_bytes", "shards_behind", "subscriptions", "tracker",
        "transaction", "unblock_tentative", "user", "watched",
    )  # fmt: skip

    def __init__(self, *, cluster_view: bool, user: User, authenticated: bool, client_id: int | None = None) -> None:
        self.id = client_id or next(_ids)
        self.cluster_view = cluster_view
        self.address = ""
        self.local_address = ""
        self.is_unix = self.is_tls = False
        self.claims_reserve = False  # see `respkv.server.clients.capacity`
        self.created_at = self.last_at = 0.0  # until `ClientRegistry.admit` sets them
        self.last_args: Sequence[bytes] = ()  # the leading arguments of the last command
        self.commands = 0  # executed or submitted, before the current burst
        self.received_bytes = self.sent_bytes = 0
        self.late_batches = 0  # those with its writes that have timed out and may still be applied
        self.lib_name = b""
        self.lib_version = b""
        self.subscriptions: Subscriptions | None = None
        self.tracker: TrackingState | None = None
        self.monitors = False
        # What the client knows of the slot map (`respkv.server.dispatch.cluster_view`).
        self.opened_generation = self.map_generation = self.refused_generation = 0
        self.known_masters: frozenset[str] | None = None
        # One callback per command that CLIENT UNBLOCK can end, oldest first. True ends the command with an error.
        self.blocked: list[Callable[[bool], None]] = []
        self.unblock_tentative: Callable[[bool], None] | None = None  # for one that the leader may be about to queue
        # The running wait of `respkv.server.dispatch.inspections`, and the result of the last one.
        self.poll_inspection: Callable[[], frozenset[int] | None] | None = None
        self.shards_behind: Container[int] = ()
        self.reset(user=user, authenticated=authenticated)

    @property
    def local_ip(self) -> str:
        """The IP address of this machine that the client connected to. It has no meaning for a Unix socket."""
        return self.local_address.rpartition(":")[0].strip("[]")

    @property
    def last_command(self) -> str:
        """The full lower-case name of the last command, such as `get` or `client|list`."""
        return command_name(self.last_args) if self.last_args else "NULL"

    def reset(self, *, user: User, authenticated: bool) -> None:
        """Restores the state of a new connection, as RESET does.

        A client may run commands while `authenticated` is true: it is `logged_in` (by AUTH or HELLO, or by connecting
        when no password was needed), or the `default` user currently needs no password.
        """
        self.user = user
        self.logged_in = self.authenticated = authenticated
        self.protocol = 2
        self.database = 0
        self.name = b""
        self.no_evict = self.no_touch = False
        self.readonly = False
        self.expects_debugger = False  # its SCRIPT DEBUG YES or SYNC was refused
        self.replconf: frozenset[tuple[bytes, bytes]] = frozenset()  # the accepted options, with their values
        self.reply_mode = REPLY_ON
        self.end_transaction()

    def end_transaction(self) -> None:
        """Discards the open transaction and the watched keys."""
        self.transaction: Transaction | None = None
        self.watched: dict[bytes, Watched] = {}


def command_name(args: Sequence[bytes]) -> str:
    """Returns the full lower-case name of a command for display, such as `get` or `client|list`."""
    spec = COMMANDS.get(args[0]) or COMMANDS.get(args[0].lower())
    if spec is None:
        return "unknown"
    if spec.subcommands and len(args) > 1:
        spec = spec.subcommands.get(args[1]) or spec.subcommands.get(args[1].lower()) or spec
    return spec.name
