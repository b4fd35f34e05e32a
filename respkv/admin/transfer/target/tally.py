"""Counts what an import has written, and describes its result to the operator."""

from __future__ import annotations

from dataclasses import dataclass

from respkv.admin.transfer.source import START_AGAIN
from respkv.text.printable import counted


@dataclass
class Tally:
    """The progress of an import.

    Attributes:
        copied: the keys that were written.
        expired: those of them whose expiry had passed, so that the target did not keep them.
        kept, kept_libraries: the keys and function libraries that were left out because the target has their names.
        kept_declarations: the same for search indexes and aliases.
        maybe_copied: those of the `kept` keys that an earlier attempt, whose reply was lost, may have written.
        arriving: the keys that were left out because their slots still belonged to another master.
        unconfirmed: the keys that were submitted, but have no reply yet.
        followed: the writes of a running source that were replayed after its snapshot.
        skipped: those of the followed writes that were skipped because they use unsupported data.
        is_partial: the target may have been changed, and the import has not finished.
    """

    copied: int = 0
    expired: int = 0
    kept: int = 0
    kept_libraries: int = 0
    kept_declarations: int = 0
    maybe_copied: int = 0
    arriving: int = 0
    unconfirmed: int = 0
    followed: int = 0
    skipped: int = 0
    is_partial: bool = False

    def describe_result(self) -> str:
        """Describes a complete copy."""
        parts = [f"{counted(self.copied - self.expired, 'key')} copied"]
        if self.expired:
            parts.append(f"{counted(self.expired, 'expired key')} left out")
        if self.kept:
            doubt = f" (up to {self.maybe_copied} of them copied before a retry)" if self.maybe_copied else ""
            parts.append(f"{counted(self.kept, 'existing key')} kept{doubt}")
        if self.kept_libraries:
            parts.append(
                f"{self.kept_libraries} existing function librar{'ies' if self.kept_libraries > 1 else 'y'} kept"
            )
        if self.kept_declarations:
            parts.append(f"{counted(self.kept_declarations, 'existing search index name')} kept")
        if self.arriving:
            parts.append(f"{counted(self.arriving, 'key')} of another master's slots left out")
        return ", ".join(parts)

    def describe_written(self) -> str:
        """Describes what an import has written that stops now."""
        unconfirmed = f" (and up to {self.unconfirmed} more, unconfirmed)" if self.unconfirmed else ""
        followed = f", {counted(self.followed, 'write')} followed" if self.followed else ""
        written = counted(self.copied - self.expired, "key")
        return f"{written} written{unconfirmed}{followed}{describe_skipped(self.skipped)}"


def describe_skipped(count: int) -> str:
    """The text that follows the number of followed writes, if `count` of them were skipped."""
    return f", of which {count} skipped" if count else ""


def how_to_complete(*, is_live: bool, replaces: bool, keeps_existing: bool) -> str:
    """Returns the remedy for an import that has stopped midway. `is_live` means that its source is a server."""
    if keeps_existing or (replaces and not is_live):
        return "run the same command again to complete it"
    if is_live:  # the source may change or delete keys that have been copied
        return f"{START_AGAIN}; if the target has keys of its own, add the rest with --once --keep-existing"
    return "run it again with --keep-existing to add the rest, or with --replace to overwrite existing keys too"
