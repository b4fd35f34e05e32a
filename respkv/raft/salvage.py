"""Reads a journal that has corrupt frames, and why a replica may keep voting with the result.

A corrupt frame may have held anything: entries, a truncation, a vote. The frames before it therefore prove nothing
about the final state. That state is taken from an outline after the last corrupt frame, and from the journal records
that follow the outline. This restores every term, vote, voter status and tombstone, and the index and term of every
entry, exactly as an intact journal would. Without such an outline nothing can be salvaged. Nor can it if the frames
end before the receipt does, or at a place that is cut off or unreadable, or if a torn tail continues in a later
segment.

The earlier frames only supply commands. An index and a term identify one entry (Raft's Log Matching Property), so it
does not matter which frame, or which replica, a command comes from. An entry whose command is in no intact frame is a
missing entry, and these rules apply to it:

1. If the data files include it, the log is trimmed up to it at startup (`respkv.shard.replica.journal_opening`).
2. The replica votes as usual. A vote depends on the term, the previous vote and the last entry's index and term, which
   are all known. So it still refuses every candidate that lacks an entry which it has acknowledged.
3. It does not campaign (`elections`). A leader therefore has every command of its log, and all its configurations.
4. It neither acknowledges nor applies the missing entry or a later one, and asks its leader to resend the log from
   there (`follower`). It gives up no intact entry: as always, only a leader's conflicting entry truncates its log.
5. It takes the command from any replica that has an entry with the same index and term, so that a shard recovers even
   if every replica has missing entries (`respkv.control.verification.missing_entries`).
6. It does not respond to strangers and new replicas, because the entry may be a configuration (`rejoin`).

To the other replicas it is thus an ordinary Raft replica that is slow. If no replica has the command of a committed
entry, no leader is elected, and nothing is lost by waiting. The background is Alagappan et al., "Protocol-Aware
Recovery for Consensus-Based Storage", FAST 2018.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from respkv.raft.outline import Outline
from respkv.raft.receipt import read_receipt
from respkv.raft.segment import (
    ENTRY,
    FRAME,
    HEAD_BYTES,
    RECORD,
    RESTORED,
    Frame,
    current_salt,
    intact_frames,
    may_hide_frames,
)


def salvage(directory: Path) -> list[Frame] | None:
    """Returns frames whose replay gives the journal's state, or None if that state is unknown. Changes nothing.

    The first frame is made up: it stands for everything up to the outline.
    """
    frames, salt = intact_frames(directory), current_salt(directory)
    receipt = read_receipt(directory).for_salt(salt)
    tail = _intact_tail(frames, receipt.sequence)
    if not tail or may_hide_frames(tail[-1], salt, receipt):
        return None
    for position in reversed(range(len(tail))):
        if (body := _expand_outline(tail[position], frames)) is not None:
            return [replace(tail[position], body=body), *tail[position + 1 :]]
    return None


def intact_prefix(directory: Path) -> list[Frame]:
    """Returns the first consecutive frames, which give an earlier state of the journal."""
    frames = intact_frames(directory)
    gaps = (end for end in range(1, len(frames)) if not _follows(frames[end - 1], frames[end]))
    return frames[: next(gaps, len(frames))]


def _intact_tail(frames: list[Frame], synced: int) -> list[Frame]:
    """Returns the consecutive frames between the last corrupt frame and the end of the journal, or its torn tail."""
    synced = max([synced, *(frame.synced for frame in frames)])
    end = len(frames)
    for start in reversed(range(len(frames))):
        if start and _follows(frames[start - 1], frames[start]):
            continue
        if frames[start].sequence <= synced + 1:
            tail = frames[start:end]
            # An earlier segment may end with the torn tail of an earlier process, whose sequence numbers were reused.
            return tail if tail[-1].sequence >= synced and tail[-1].file == frames[-1].file else []
        end = start  # the frame before these is torn
    return []


def _follows(before: Frame, frame: Frame) -> bool:
    offset = before.offset + FRAME.size + len(before.body) if frame.file == before.file else HEAD_BYTES
    return (frame.sequence, frame.offset) == (before.sequence + 1, offset)


def _expand_outline(frame: Frame, frames: list[Frame]) -> bytes | None:
    """Returns the records that the outline in `frame` stands for, and those after it. None if it has no outline."""
    end = 0
    for kind, _, index, _, payload in frame.records():
        end += RECORD.size + len(payload)
        try:
            outline = Outline.from_record(kind, index, payload)
        except ValueError:  # a later version has changed the encoding
            return None
        if outline is not None:
            return b"".join(outline.records(_commands(frames))) + frame.body[end:]
    return None


def _commands(frames: list[Frame]) -> dict[tuple[int, int, int], bytes]:
    return {
        (shard, index, term): payload
        for frame in frames
        for kind, shard, index, term, payload in frame.records()
        if kind in (ENTRY, RESTORED)
    }
