"""The standby's position, which is JSON under the key `POSITION_KEY` of database 0."""

from __future__ import annotations

import os
import secrets
import socket
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from respkv.acl.standby import POSITION_KEY, ReadOnlyScope
from respkv.admin.backup.restoring import RestoreScope
from respkv.admin.backup.times import format_time

RESYNC_CONSENT: Final = b"resync"
"""The value that an operator stores in place of a position, to let a resynchronization overwrite a server."""


class StandbyError(Exception):
    """The archive follower cannot write to its standby. The message says why, and names the remedy."""


class StandbyPosition(msgspec.Struct, frozen=True, kw_only=True):
    """Which point a standby has. `encode` derives the fields that have no effect, and are only for operators.

    Attributes:
        state: whether its archive follower was last running, has stopped at the archive's end, or has met `problem`.
        time_us: the standby has all writes before this time; 0 until the first copy is complete.
        partial_us: if it is later than `time_us`, the standby also has some of the writes before it.
        difference: the first one that was found. Only a resynchronization clears it, because a later edit can recreate
            a part of a missing value, which no check notices.
        is_checked: see `StandbyConnection`.
        is_resyncing: a resynchronization has begun, and the next archive follower must complete it.
        ahead_ms: by shard, the most that its time has been ahead since the last copy began, unless that is 0.
        read_only: makes a respkv standby refuse other writers. Releases up to 0.9.0 ignore and omit it.
        nonce: makes each stored position unique, so that its writer can tell whether its transaction was applied.
    """

    state: Literal["following", "stopped", "failed"] = "following"
    is_consistent: bool = False
    time: str = ""
    problem: str = ""
    difference: str = ""
    is_checked: bool = True
    is_resyncing: bool = False
    follower: str = ""
    time_us: int
    partial_us: int
    archive_id: str
    timeline: int
    scope: RestoreScope
    ahead_ms: dict[int, int] = {}
    read_only: ReadOnlyScope | None = None
    nonce: str = ""

    @property
    def is_partial(self) -> bool:
        return self.partial_us > self.time_us

    def encode(self) -> bytes:
        time = format_time(self.time_us) if self.time_us else ""
        follower, nonce = f"{socket.gethostname()}, process {os.getpid()}", secrets.token_hex(8)
        is_consistent = self.is_checked and not (self.is_partial or self.is_resyncing or self.difference)
        return msgspec.json.encode(
            replace(self, is_consistent=is_consistent, time=time, follower=follower, nonce=nonce)
        )

    @classmethod
    def decode(cls, value: bytes) -> StandbyPosition:
        """Raises `StandbyError`."""
        try:
            return msgspec.json.decode(value, type=cls)
        except msgspec.DecodeError:
            raise StandbyError(f"the key {POSITION_KEY.decode()} of the target is not a position; delete it") from None
