"""The callbacks through which a shard calls the client-facing server, which is created after the shards."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Protocol

from respkv.cluster.map import FIRST_VERSION
from respkv.shard.pipeline.backlog import Backlog
from respkv.shard.state.executor import ScriptFlush


class RoundParticipant(Protocol):
    """Takes part in cross-shard transactions for a shard's leader (`respkv.shard.cross_shard.participant`)."""

    @property
    def is_active(self) -> bool:
        """Whether a cross-shard transaction has reserved the shard, or is waiting to do so."""

    def advance(self) -> bool:
        """Advances the shard's two-phase commit, if any. Returns whether it blocks the proposal of other writes."""

    def reset(self) -> None:
        """Discards the in-memory state of transactions, after this node's Raft role or term has changed."""


@dataclass(slots=True)
class ServerHooks:
    """The server's callbacks for one shard. The defaults do nothing.

    A callback's `client` is the connection that sent the command, or the name of the node that forwarded it.
    """

    on_slow: Callable[[Any, list[bytes], float], None] = lambda _client, _args, _seconds: None
    """Called on the leader for each command that took long enough for the slow log."""
    on_script_flush: Callable[[Any, ScriptFlush], None] = lambda _client, _flush: None
    """Called on the leader for each FLUSHALL or FLUSHDB that a local client's script called."""
    on_forwarded_flush: Callable[[str, int, ScriptFlush], None] = lambda _node, _request, _flush: None
    """Called on the leader for each FLUSHALL or FLUSHDB called by a script that another node forwarded.

    The arguments are the forwarding node, its request number and the flush, whose `position` is the script's index in
    that request.
    """
    participant: RoundParticipant | None = None
    """The shard's part in cross-shard transactions; None if there is only one shard.

    Shard 0 coordinates those transactions, so its participant only decides when the next one may start.
    """
    backlog: Backlog = field(default_factory=Backlog)
    step_down_recipients: Callable[[], list[str]] = list
    """Returns the peers that a leader notifies when it steps down (`SteppedDown`)."""
    peer_version: Callable[[str], int] = lambda _peer: FIRST_VERSION
    """Returns the highest cluster version that a peer supports, or 0 if it is not connected."""
