"""The reasons, as bits, that put a client on the slow path."""

from __future__ import annotations

from typing import Final

from respkv.server.session.session import REPLY_ON, Session

# These reasons apply to every client of the node.
MONITORED: Final = 1 << 0  # a client runs MONITOR
PAUSED: Final = 1 << 1  # CLIENT PAUSE is in effect
MISS_EVENTS: Final = 1 << 2  # keyspace notifications for key misses are wanted
RENAMED: Final = 1 << 3  # GET or SET is renamed
TIMED: Final = 1 << 4  # the slow log threshold is so low that each command must be timed
GATED: Final = 1 << 5  # the gate is closed for a slot handover

# These reasons follow from one client's session.
UNAUTHENTICATED: Final = 1 << 8
SUBSCRIBED: Final = 1 << 9  # a RESP2 subscriber, which may run only a few commands
MUTED: Final = 1 << 10  # CLIENT REPLY OFF or SKIP
IN_TRANSACTION: Final = 1 << 11
EXPECTS_DEBUGGER: Final = 1 << 12  # its scripts are refused
SESSION_REASONS: Final = UNAUTHENTICATED | SUBSCRIBED | MUTED | IN_TRANSACTION | EXPECTS_DEBUGGER

DROPPED: Final = 1 << 16  # see `Connection.drops_commands`
FENCED: Final = 1 << 17  # a write fence may cover its burst (`respkv.server.dispatch.fences`)


def session_reasons(session: Session) -> int:
    """Returns the slow-path reasons that follow from one client's state, as a bit mask."""
    reasons = IN_TRANSACTION if session.transaction is not None else 0
    if not session.authenticated:
        reasons |= UNAUTHENTICATED
    if session.subscriptions is not None and session.protocol == 2:
        reasons |= SUBSCRIBED
    if session.reply_mode != REPLY_ON:
        reasons |= MUTED
    if session.expects_debugger:
        reasons |= EXPECTS_DEBUGGER
    return reasons
