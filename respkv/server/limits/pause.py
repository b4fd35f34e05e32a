"""CLIENT PAUSE: commands that are put off until the pause is over.

A connection whose next command must wait runs nothing more and reads nothing more: the command stays in its backlog and
is run, with what is behind it, when the pause ends. Commands that are wrong anyhow are answered at once. Meanwhile this
node does not ask for the removal of expired keys either.

The pause of a client of the standalone view is for all nodes that its node has a link to; that of a client of the
cluster view for its node alone, as with Redis Cluster.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from respkv.commands.core.table import Spec
from respkv.raft.group import Clock
from respkv.server.clients.connection import Connection
from respkv.server.clients.flow_control import HELD
from respkv.server.events.peer_messages import PAUSE, PeerMessages, Told_

_OBEYED_S: Final = 5.0  # for who pauses a cluster relies on it
_SPEAKS: Final = frozenset(("publish", "spublish", "pfcount"))  # no writes, but Redis may replicate them


class Pause:
    """One node's pause.

    Args:
        changed: called with whether there is one.
    """

    def __init__(self, peer_messages: PeerMessages, changed: Callable[[bool], None]) -> None:
        self.active = False
        self.everything = False
        self._changed = changed
        self._peer_messages = peer_messages
        self._ends_at = 0.0
        self.held: dict[Connection, None] = {}  # the clients that wait
        self._unsure: dict[Connection, None] = {}  # those whose command may turn out to be none that has to wait
        peer_messages.handlers[PAUSE] = self._on_pause

    def begin(self, seconds: float, *, everything: bool) -> None:
        """A pause for `seconds` from now, of all commands or of writes. One that is on becomes longer and stricter, not
        shorter."""
        self._ends_at = max(self._ends_at if self.active else 0.0, Clock.now() + seconds)
        self.everything = everything or (self.active and self.everything)
        self.active = True
        self._changed(True)

    def tick(self) -> None:
        """To be called about ten times per second."""
        if self.active and self._ends_at <= Clock.now():
            self.end()
        unsure, self._unsure = self._unsure, {}
        for connection in unsure:
            if connection in self.held:
                del self.held[connection]
                connection.resume(HELD)

    def end(self) -> None:
        """The pause is over: who has waited goes on."""
        if not self.active:
            return
        self.active = self.everything = False
        self._changed(False)
        held, self.held = self.held, {}
        for connection in held:
            connection.resume(HELD)

    def holds(self, spec: Spec) -> bool:
        """Whether this command must wait."""
        writes = spec.is_write and not spec.name.startswith("script|")  # these change no keys
        return self.everything or writes or spec.name in _SPEAKS

    def hold(self, connection: Connection) -> None:
        self.held[connection] = None
        connection.flow.pause(HELD)

    def look_again(self, connection: Connection) -> None:
        """The script that it runs may have been loaded on another node just now: then this one will soon know it."""
        self._unsure[connection] = None

    def forget(self, connection: Connection) -> None:
        self.held.pop(connection, None)
        self._unsure.pop(connection, None)

    # -- all nodes

    def tell(self, milliseconds: int, *, everything: bool, done: Callable[[list[Told_]], None]) -> None:
        """Tells all other nodes to do the same; 0 ms ends a pause."""
        self._peer_messages.ask(PAUSE, (milliseconds, everything), done, within_s=_OBEYED_S)

    def _on_pause(self, peer: str, message: list[Any]) -> Told_:
        _, _, _, milliseconds, everything = message
        if milliseconds:
            self.begin(milliseconds / 1000, everything=everything)
        else:
            self.end()
        return [], []
