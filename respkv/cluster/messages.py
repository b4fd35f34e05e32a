"""The control messages of a peer link. Unlike all other peer messages, they carry no shard number."""

from __future__ import annotations

from typing import Any, Final, Literal, NamedTuple

from respkv.net.schema import BadMessage

HELLO: Final = 250
PING: Final = 251
LEAVING: Final = 252  # has no fields: the sender is shutting down and must be sent nothing more
LEFT: Final = 253  # has no fields: the response to LEAVING, and the last message on the link


class Hello(NamedTuple):
    """The first message on a link: the sender's node id, and what both ends must have in common."""

    kind: Literal[250]
    node: str
    cluster_id: str
    fingerprint: str
    agreement: str


class Ping(NamedTuple):
    """Keeps a link alive and reports the sender's wall clock."""

    kind: Literal[251]
    unix_ms: int


class PingWithClaim(NamedTuple):
    """A ping that also carries the sender's description of its data directory, which earlier versions ignore."""

    kind: Literal[251]
    unix_ms: int
    claim: bytes


def parse_ping(message: list[Any]) -> tuple[int | None, Any]:
    """Returns a ping's time and its unvalidated claim, each None if absent. Raises BadMessage.

    Further fields are ignored, so that later versions can add some.
    """
    _, *fields = message
    if not fields:
        return None, None
    unix_ms, *rest = fields
    if type(unix_ms) is not int or not 0 <= unix_ms < 1 << 62:
        raise BadMessage("not a time")
    return unix_ms, rest[0] if rest else None
