"""Reads the Raft logs and shard tombstones from a journal's frames, for startup and for offline tools.

Nothing here changes a file. `respkv.raft.journal` describes the journal, and `respkv.raft.segment` its format.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from respkv.fileio.finding import Finding
from respkv.raft import receipt
from respkv.raft.log import ShardLog, Tombstone, VoterStatus
from respkv.raft.salvage import intact_prefix, salvage
from respkv.raft.segment import (
    TOMBSTONE,
    Frame,
    JournalCorrupt,
    list_segments,
    scan,
)


class ForeignJournal(JournalCorrupt):
    """The journal is intact but belongs to another node or another topology."""


class Reading(NamedTuple):
    """The frames to replay, the file and offset of a torn tail, and the corruption if the frames were salvaged."""

    frames: list[Frame]
    torn: tuple[Path, int] | None
    corruption: JournalCorrupt | None


def read_frames(directory: Path) -> Reading:
    """Reads a journal's frames. Raises JournalCorrupt if it is corrupt and cannot be salvaged."""
    try:
        return Reading(*scan(directory, join=True), None)
    except JournalCorrupt as corruption:
        if (frames := salvage(directory)) is None:
            raise
        return Reading(frames, None, corruption.with_traceback(None))


def read_prefix(directory: Path) -> Reading:
    """Reads what precedes the corruption in a journal that cannot be salvaged, for `respkv recover`.

    The logs may lack acknowledged entries, so they are those of learners. Tombstones may be outdated, and are omitted.
    """
    try:
        logs = replay(intact_prefix(directory), _read_only_log)[0]
    except JournalCorrupt:
        logs = {}
    parts = []
    for shard_log in logs.values():
        if not shard_log.has_gap:
            shard_log.voter_status = max(shard_log.voter_status, VoterStatus.LEARNER)
            parts += shard_log.checkpoint() + shard_log.entries_as_records()
    return Reading([Frame(directory, 0, 0, 0, b"".join(parts))], None, JournalCorrupt(directory, 0, "its end is lost"))


def replay(
    frames: list[Frame], new_log: Callable[[int], ShardLog], shards: list[int] | None = None
) -> tuple[dict[int, ShardLog], dict[int, Tombstone]]:
    """Returns the logs and the tombstones in `frames`. `shards`, if given, are the only shards that may occur.

    `new_log(shard)` creates an empty log. Raises ForeignJournal if a shard outside `shards` occurs, and JournalCorrupt
    if a record is invalid.
    """
    logs: dict[int, ShardLog] = {}
    tombstones: dict[int, Tombstone] = {}
    for frame in frames:
        for kind, shard, index, term, payload in frame.records():
            if shards is not None and shard not in shards:
                raise ForeignJournal(frame.file, frame.offset, f"records of shard {shard}, which is not held here")
            try:
                if kind == TOMBSTONE:
                    logs.pop(shard, None)
                    tombstones[shard] = Tombstone.from_record(index, term, payload)
                    continue
                if shard not in logs:
                    logs[shard] = new_log(shard)
                    tombstones.pop(shard, None)
                logs[shard].replay(kind, index, term, payload)
            except ValueError as error:
                raise JournalCorrupt(frame.file, frame.offset, f"shard {shard}: {error}") from None
    return logs, tombstones


def refuse_gaps(directory: Path, logs: dict[int, ShardLog]) -> None:
    """Raises JournalCorrupt if one of the replayed `logs` lacks its oldest entries."""
    for shard, shard_log in logs.items():
        if shard_log.has_gap:
            raise JournalCorrupt(directory, 0, f"shard {shard}: entries up to {shard_log.base_index} are missing")


def _read_only_log(shard: int) -> ShardLog:
    return ShardLog(shard, [], lambda _: None)


def read_logs(
    directory: Path, read: Callable[[Path], Reading] = read_frames
) -> tuple[dict[int, ShardLog], tuple[Path, int] | None]:
    """Returns a journal's logs by shard, and the file and offset of a torn tail. Read-only. Raises JournalCorrupt.

    The logs may have missing entries.
    """
    frames, torn, _ = read(directory)
    return replay(frames, _read_only_log)[0], torn


def read_tombstones(directory: Path) -> dict[int, Tombstone]:
    """Returns a journal's tombstones by shard. Read-only. Raises JournalCorrupt."""
    return replay(read_frames(directory).frames, _read_only_log)[1]


def check(directory: Path, applied: Callable[[int], int] = lambda _: 0) -> tuple[list[Finding], dict[int, int]]:
    """Checks the journal of a stopped node without changing it.

    Returns the corruption and torn writes found, and for each shard the index of the newest entry trimmed from its log.
    The shard's data files must include that entry, or writes are missing. `applied(shard)` is the last entry that they
    include; it is called only if the shard has missing entries.
    """
    if not list_segments(directory):
        return [Finding(directory, 0, "damage", "the journal's segments are missing")], {}
    try:
        frames, torn, corruption = read_frames(directory)
        logs = replay(frames, _read_only_log)[0]
        refuse_gaps(directory, logs)
    except JournalCorrupt as error:
        return [Finding(error.file, error.offset, "damage", error.detail)], {}
    findings = []
    for shard, shard_log in logs.items():
        if shard_log.missing and (lost := describe_missing(shard_log, applied(shard))):
            findings.append(Finding(directory, 0, "damage", f"{lost}; only another replica can supply them"))
    if corruption is not None:
        outcome = "keeps the intact entries" if findings else "repairs it, and nothing is lost"
        detail = f"{corruption.detail}; the next start {outcome}"
        findings.insert(0, Finding(corruption.file, corruption.offset, "damage", detail))
    if torn is not None:
        findings.append(Finding(*torn, "torn", "an unfinished write at the end"))
    if (directory / receipt.NAME).exists() and not receipt.read_receipt(directory).salt:
        findings.append(Finding(directory / receipt.NAME, 0, "torn", "it is unusable; the next start replaces it"))
    return findings, {shard: shard_log.base_index for shard, shard_log in logs.items()}


def describe_missing(shard_log: ShardLog, applied: int) -> str:
    """Describes a log's missing entries after index `applied`. Returns an empty string if there are none."""
    needed = [index for index in shard_log.missing if index > applied]
    if not needed:
        return ""
    return f"shard {shard_log.shard} lacks {len(needed)} of the entries {min(needed)} to {max(needed)}"
