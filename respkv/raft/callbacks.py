"""The interface between a Raft group and the replica that owns it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from respkv.raft.messages import Message


class GroupCallbacks(Protocol):
    """The state machine, transport and scheduler of a `Group`.

    `send` and `wake` are attributes, so that the owner can pass on the node's functions without another call layer.
    """

    @property
    def send(self) -> Callable[[str, Message], object]:
        """Sends a message to the node with the given id, or drops it."""

    @property
    def wake(self) -> Callable[[], None]:
        """Asks the owner to commit, apply and feed entries (see `Group`) in this event loop iteration."""

    def may_apply(self, index: int) -> bool:
        """Returns whether the committed entry `index` can be applied now. If not, it requests a later pump itself."""

    def apply(self, index: int, term: int, command: bytes) -> None:
        """Applies a committed entry."""

    def apply_configuration(self, index: int, term: int, command: bytes) -> None:
        """Applies a committed configuration entry."""

    def apply_chunked(self, index: int, term: int, head: bytes, body: list[memoryview]) -> bool:
        """Continues to apply a large command, in each pump until it returns True. It requests those pumps itself."""

    def role_changed(self) -> None:
        """Called after leadership was gained or lost."""

    def leader_synced(self) -> None:
        """Called on a leader when entries that are not committed yet have become durable."""

    def members_changed(self) -> None:
        """Called after another configuration has taken effect."""
