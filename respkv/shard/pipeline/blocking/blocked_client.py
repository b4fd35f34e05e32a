"""The states of a client that is blocked on keys of one shard. `respkv.shard.pipeline.blocking.blocked` has the
transitions.

              timeout, error or disconnect
    WAITING --------------------------------> WITHDRAWING
      |  ^                                  ^    |  ^
      v  |                                  |    v  |         down: nobody remembers whether it was served
    UNRESOLVED -----------------------------+  UNRESOLVED_    up: a replica's log shows that it was not
                                               WITHDRAWAL

From each of these, an outcome leads to DONE, and one from the local log may first lead to SERVED.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from typing import Any, Final

from msgspec import Struct

from respkv.replies.reply import Reply


class State(Enum):
    WAITING = auto()
    WITHDRAWING = auto()  # its removal from the wait queues has been requested
    UNRESOLVED = auto()  # the replicas search their logs for its outcome
    UNRESOLVED_WITHDRAWAL = auto()
    SERVED = auto()  # the local log has supplied its reply, which awaits the leader's report
    DONE = auto()


WANTS_DATA: Final = (State.WAITING, State.UNRESOLVED)
IN_SEARCH: Final = (State.UNRESOLVED, State.UNRESOLVED_WITHDRAWAL)
HAS_DEADLINE: Final = (*IN_SEARCH, State.SERVED)
HAS_OUTCOME: Final = (State.SERVED, State.DONE)


class Registration(Enum):
    """The progress of a client's first registration. It is independent of `State`, since a timeout can precede it."""

    PENDING = auto()  # so the client's earlier commands may still be in flight
    NOT_QUEUED = auto()  # it has found data or has failed
    QUEUED = auto()


class BlockedClient(Struct, eq=False):
    """A client in a blocking command.

    Attributes:
        number: identifies it among this node's blocked clients, in log entries and in messages between nodes.
        answer: gets its reply, once. It is None after that, or if the client has disconnected.
        on_queued: gets the log index after which its first registration found no data.
        known: the last log index up to which it is known to be unserved, or `NEW` or `REROUTED` until it is queued.
        leader_view: the count of leader changes and broken links, and the leader, when the command was submitted.
        timeout_reply: what it gets if its withdrawal shows that it was not served.
        logged_reply: its reply in the state SERVED.
        deadline: when its log search or the state SERVED ends.
        is_overdue: it has had its `-TIMEOUT`, and its log search continues.
    """

    client: Any
    number: int
    arrived_ms: int
    command: list[bytes]
    answer: Callable[[Reply], None] | None
    on_queued: Callable[[int], None] | None
    known: int
    leader_view: object
    state: State = State.WAITING
    registration: Registration = Registration.PENDING
    timeout_reply: Reply = None
    logged_reply: Reply = None
    deadline: float = 0.0
    is_overdue: bool = False
