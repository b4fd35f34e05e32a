"""MONITOR: streams each command of this node's clients to the monitoring clients as it is dispatched.

As in Redis, administrative commands and commands rejected before execution are not shown, and passwords are replaced by
`(redacted)`. While any client monitors, all commands are executed one at a time instead of in bulk.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Sequence
from typing import Final

from respkv.commands.core.table import Spec
from respkv.replies.reply import Simple
from respkv.resp.encoder import encode
from respkv.server.clients.connection import Connection
from respkv.server.events.outbox import Outbox
from respkv.system.clock import Clock
from respkv.text.quoting import escaped

REDACTED: Final = b"(redacted)"


class Monitors:
    """The clients of one node that are in MONITOR mode.

    Args:
        changed: called with True when a monitor is added, and with False when the last one is removed.
    """

    def __init__(self, outbox: Outbox, changed: Callable[[bool], None], clock: Clock) -> None:
        self._outbox = outbox
        self._clock = clock
        self._changed = changed
        self.connections: dict[Connection, None] = {}

    def __bool__(self) -> bool:
        return bool(self.connections)

    def add(self, connection: Connection) -> None:
        connection.session.monitors = True
        self.connections[connection] = None
        self._changed(True)

    def remove(self, connection: Connection) -> None:
        if connection in self.connections:
            connection.session.monitors = False
            del self.connections[connection]
            if not self.connections:
                self._changed(False)

    def show(self, address: str, spec: Spec, args: Sequence[bytes], database: int) -> None:
        """Sends a dispatched command to all monitors. `address` is the sender's, or `lua` for a script."""
        if "admin" in spec.flags or ("skip_monitor" in spec.flags and spec.group != "scripting"):
            return
        words = [args[0], *redacted([spec.name.encode(), *args[1:]])[1:]]  # the command may be renamed
        text = monitor_line(self._clock.unix_us(), database, address, words)
        line = encode(Simple(text), 2)
        for monitor in self.connections:
            self._outbox.push(monitor, line)


def monitor_line(unix_us: int, database: int, address: str, args: Sequence[bytes]) -> bytes:
    """Formats a MONITOR line as Redis does: `1339518083.107412 [0 127.0.0.1:60866] "keys" "*"`."""
    seconds, micros = divmod(unix_us, 1_000_000)
    words = b" ".join(b'"%b"' % escaped(arg) for arg in args)
    return b"%d.%06d [%d %b] %b" % (seconds, micros, database, os.fsencode(address), words)


# Also matches misspelled names, and those that CONFIG SET rejects.
_SECRET_OPTION: Final = re.compile(rb"pass|secret|auth$|(?<!clients-)user$|rename-command", re.IGNORECASE)
_COMMAND_AT: Final = {
    (b"acl", b"dryrun"): 3, (b"cluster", b"relay"): 3, (b"command", b"getkeys"): 2, (b"command", b"getkeysandflags"): 2,
}  # fmt: skip
"""The subcommands whose arguments end with another command, and the index at which it starts."""


def redacted(args: Sequence[bytes]) -> Sequence[bytes]:
    """Returns the command with its passwords replaced, for MONITOR and the slow log."""
    start = 0
    while len(args) > start + 2 and (skip := _COMMAND_AT.get((args[start].lower(), args[start + 1].lower()))):
        start += skip
    return [*args[:start], *_redacted(args[start:])] if 0 < start < len(args) else _redacted(args)


def _redacted(args: Sequence[bytes]) -> Sequence[bytes]:
    name = args[0].lower()
    if name == b"auth":
        secret = set(range(1, len(args)))
    elif name == b"acl" and len(args) > 2 and args[1].lower() == b"setuser":
        secret = set(range(2, len(args)))
    elif name == b"config" and len(args) > 2 and args[1].lower() == b"set":
        secret = {i + 1 for i in range(2, len(args), 2) if _SECRET_OPTION.search(args[i])}
    elif name in (b"hello", b"migrate"):
        secret = _credential_indexes(args)
    else:
        return args
    return [REDACTED if i in secret else arg for i, arg in enumerate(args)]


def _credential_indexes(args: Sequence[bytes]) -> set[int]:
    """Returns the indexes of the credentials after AUTH or AUTH2. Only HELLO's AUTH takes a user name."""
    first, counts = (1, {b"auth": 2}) if args[0].lower() == b"hello" else (6, {b"auth": 1, b"auth2": 2})
    return {at + i for at in range(first, len(args)) for i in range(1, counts.get(args[at].lower(), 0) + 1)}
