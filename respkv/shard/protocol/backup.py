"""What a node and the archiver (`respkv.admin.backup`) exchange in the BACKUP command, as MessagePack maps.

Unknown fields are ignored, so later versions can add some.
"""

from __future__ import annotations

from typing import Final

import msgspec

EXPORT_RIGHTS: Final = "+backup +info +cluster|nodes %R~*"
"""The ACL rules that an export and the archiver need."""


class SnapshotInfo(msgspec.Struct, frozen=True, kw_only=True):
    """The reply to BACKUP INFO, which describes the connection's snapshot.

    Attributes:
        history: the id in the manifest of the node's data directory. `respkv recover` replaces it.
        former_histories: the ids that the cluster had before each `respkv recover`, oldest first.
        index, term: those of the last Raft entry that the snapshot contains.
        now_ms: the node's time of day.
        ahead_ms: as in `LogPage`.
    """

    history: str
    former_histories: tuple[str, ...] = ()
    index: int
    term: int
    now_ms: int
    ahead_ms: int


class LogPage(msgspec.Struct, frozen=True, kw_only=True):
    """The reply to BACKUP LOG: consecutive Raft entries that a replica has applied.

    Attributes:
        history: as in `SnapshotInfo`.
        base_index: the index of the log base, whose term is known but whose command is trimmed.
        entries: `(command, index, term)` from the requested index on, which may be the log base. It is empty if that
            index is below the base or has not been applied. Otherwise it has at least two entries, if there are two.
        now_ms: the node's time of day when the command arrived.
        ahead_ms: how far shard time is ahead of the time of day; normally 0.
        is_complete: the node leads the shard, and no write that was acknowledged before `now_ms` follows `entries`.
    """

    history: str
    base_index: int
    entries: list[tuple[bytes, int, int]]
    now_ms: int
    ahead_ms: int
    is_complete: bool


class ArchiverReport(msgspec.Struct, frozen=True, kw_only=True):
    """The argument of BACKUP REPORT: what an archiver has stored.

    Attributes:
        archive: the random id of the archive, or `run` while the archiver cannot read that.
        run: the random id of the archiver's process.
        restorable_ms: the newest time that can be restored, or 0 if it knows none. With 0, a node keeps the previous
            time, and also the previous `indexes` if these are empty.
        indexes: the last stored Raft entry of each shard. Nothing is stored of a shard that it omits.
        problem: why the archiver is failing, as one line; empty if it is not.
        destination: where the archive is, for messages.
    """

    archive: str
    run: str
    restorable_ms: int = 0
    indexes: dict[int, int] = {}
    problem: str = ""
    destination: str = ""
