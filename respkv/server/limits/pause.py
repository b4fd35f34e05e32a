"""CLIENT PAUSE: defers commands until the pause ends.

A connection whose next command is paused stops executing. The command stays queued and runs, with those
after it, when the pause ends. Invalid commands get their error immediately. During a pause this node does not propose
the removal of expired keys.

A login and the tools' monitoring commands are never paused, so that `respkv status` can tell a pause from a failure.

A pause requested on `port`, where the cluster acts as one Redis server, applies to this node and all connected peers.
On `cluster-port` it applies only to this node, as in Redis Cluster.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from respkv.admin.client_name import CLIENT_NAME, MONITORING_COMMANDS
from respkv.commands.core.table import Spec
from respkv.peers.service import Service
from respkv.server.clients.connection import Connection
from respkv.server.clients.flow_control import HELD
from respkv.server.events.peer_messages import PauseRequest, PeerMessages, Response
from respkv.server.session.session import Session
from respkv.system.clock import Clock

_PEER_TIMEOUT_S: Final = 5.0  # generous, because the client relies on every node being paused
_MAY_REPLICATE: Final = frozenset(("publish", "spublish", "pfcount"))  # not writes, but Redis may replicate them
_LOGINS: Final = frozenset(("auth", "hello", "reset"))  # RESET drops the login by a node's certificate


def is_never_paused(session: Session, spec: Spec) -> bool:
    is_monitoring = session.name == CLIENT_NAME.encode() and spec.name.replace("|", " ") in MONITORING_COMMANDS
    return is_monitoring or spec.name in _LOGINS or not session.authenticated


class Pause(Service):
    """The CLIENT PAUSE state of one node.

    Args:
        changed: called with True when a pause begins, and with False when it ends.
    """

    messages = (PauseRequest,)

    def __init__(self, peer_messages: PeerMessages, changed: Callable[[bool], None], clock: Clock) -> None:
        self.active = False
        self.everything = False
        self._changed = changed
        self._now = clock.now
        self._peer_messages = peer_messages
        self._ends_at = 0.0
        self.held: dict[Connection, None] = {}  # the paused connections
        self._to_recheck: dict[Connection, None] = {}  # paused connections to check again at the next tick

    def begin(self, seconds: float, *, everything: bool) -> None:
        """Pauses writes, or all commands, for `seconds`. An active pause only becomes longer or stricter."""
        self._ends_at = max(self._ends_at if self.active else 0.0, self._now() + seconds)
        self.everything = everything or (self.active and self.everything)
        self.active = True
        self._changed(True)

    def tick(self) -> None:
        """Ends an expired pause and retries the connections marked for a recheck."""
        if self.active and self._ends_at <= self._now():
            self.end()
        to_recheck, self._to_recheck = self._to_recheck, {}
        for connection in to_recheck:
            if connection in self.held:
                del self.held[connection]
                connection.resume(HELD)

    def end(self) -> None:
        """Ends the pause and resumes the paused connections."""
        if not self.active:
            return
        self.active = self.everything = False
        self._changed(False)
        held, self.held = self.held, {}
        for connection in held:
            connection.resume(HELD)

    def info_fields(self) -> dict[str, object]:
        """Returns the fields of `INFO clients`, with Valkey's names."""
        left_ms = max(0, round((self._ends_at - self._now()) * 1000)) if self.active else 0
        actions = "all" if self.everything else "write" if self.active else "none"
        return {"paused_actions": actions, "paused_timeout_milliseconds": left_ms}

    def holds(self, spec: Spec) -> bool:
        """Returns whether the current pause applies to this command."""
        writes = spec.is_write and not spec.name.startswith("script|")  # SCRIPT subcommands change no keys
        return self.everything or writes or spec.name in _MAY_REPLICATE

    def hold(self, connection: Connection) -> None:
        self.held[connection] = None
        connection.flow.pause(HELD)

    def recheck_later(self, connection: Connection) -> None:
        """Checks again at the next `tick` whether the pause applies to the script that the connection wants to run.

        This node does not know the script's flags (such as `no-writes`) yet. The script may have just been loaded
        through another node, and may turn out to be read-only.
        """
        self._to_recheck[connection] = None

    def forget(self, connection: Connection) -> None:
        self.held.pop(connection, None)
        self._to_recheck.pop(connection, None)

    # -- cluster-wide pauses

    def broadcast(self, milliseconds: int, *, everything: bool, done: Callable[[list[Response]], None]) -> None:
        """Asks all connected peers to pause for `milliseconds`; 0 ends their pause. `done` gets their responses."""
        self._peer_messages.request_all(
            lambda request: PauseRequest(0, request, milliseconds, everything), done, timeout_s=_PEER_TIMEOUT_S
        )

    def receive(self, peer: str, message: PauseRequest) -> None:
        if message.milliseconds:
            self.begin(message.milliseconds / 1000, everything=message.everything)
        else:
            self.end()
        self._peer_messages.send(peer, message.response())
