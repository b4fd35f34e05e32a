"""Keeps a record of a restore in its target until all keys are written, so that a repetition uses the same point.

A restore that is killed prints nothing, and repeating it would choose a newer point and mix the keys of two times. A
*restore record* is a field of the hash `KEY`, in the selected database or else in database 0. Each selection has its
own field, because restores of different keys may run at once. Only Redis's commands are used.
"""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, Final

import msgspec

from respkv.admin.backup.times import format_time
from respkv.admin.client import Address, ClientError
from respkv.admin.transfer.pipeline import checked
from respkv.admin.transfer.target.connection import Target
from respkv.admin.transfer.target.tally import Tally
from respkv.constants.tunables import Tunables
from respkv.keyspace.system import DATABASES_MAX
from respkv.replies.errors import KnownError

KEY: Final = b"respkv:unfinished-restore"
_LITERAL_PREFIX: Final = re.compile(rb"[^*?\[\\]*")


class RestoreRecord(msgspec.Struct, frozen=True, kw_only=True):
    """Describes a restore.

    Attributes:
        destination: that of its archive.
        history, timeline, time_us: its point.
        choice: how the point was chosen: "newest", "flush" or "time". With "flush", it restores only what was flushed.
        database, pattern, with_functions, with_users: as in `RestoreScope`.
        replaces: it overwrites existing keys.
    """

    destination: bytes
    history: str
    timeline: int
    time_us: int
    choice: str
    database: int | None
    pattern: bytes | None
    with_functions: bool
    with_users: bool
    replaces: bool

    @property
    def field(self) -> bytes:
        return (b"all" if self.database is None else b"%d" % self.database) + b" " + (self.pattern or b"*")

    @property
    def undoes_flush(self) -> bool:
        return self.choice == "flush"

    def has_point_of(self, other: RestoreRecord) -> bool:
        return (self.history, self.timeline, self.time_us) == (other.history, other.timeline, other.time_us)

    def may_overlap(self, database: int | None, pattern: bytes | None) -> bool:
        """Whether a key may be in this selection and in the given one."""
        shorter, longer = sorted((_prefix_of(self.pattern), _prefix_of(pattern)), key=len)
        return (database is None or self.database in (None, database)) and longer.startswith(shorter)

    def covers(self, other: RestoreRecord) -> bool:
        """Whether this restore completes the keys of `other`, which has the same point."""
        has_keys = self.database in (None, other.database) and self.pattern in (None, b"*", other.pattern)
        return has_keys and self.undoes_flush <= other.undoes_flush and self.replaces >= other.replaces

    def flags(self) -> str:
        """Returns the flags that complete the restore, given its selection."""
        on_existing = "--replace" if self.replaces else "--keep-existing"
        return "--before-flush " * self.undoes_flush + f"--at '{format_time(self.time_us)}' {on_existing}"

    def command(self, url: str) -> str:
        """Returns the command that completes the restore. It hides a `url` that may hold a password."""
        words = ["respkv", "restore", os.fsdecode(self.destination)]
        if self.database is not None:
            words += "--database", str(self.database)
        if self.pattern is not None:
            words.append(f"--match={os.fsdecode(self.pattern)}")
        if self.with_functions != (self.database is None and self.pattern is None and not self.undoes_flush):
            words.append("--functions" if self.with_functions else "--no-functions")
        words += "--timeline", str(self.timeline), "--url", "URL" if "@" in url or "?" in url else url
        return f"{shlex.join(words)}{' --users' * self.with_users} {self.flags()}"

    def how_to_abandon(self) -> str:
        command = shlex.join(("HDEL", KEY.decode(), os.fsdecode(self.field)))
        return f"to abandon it and leave its keys as they are, send `{command}` to database {self.database or 0}"


def _prefix_of(pattern: bytes | None) -> bytes:
    found = _LITERAL_PREFIX.match(pattern or b"")
    assert found is not None
    return found[0]


class RestoreRecords:
    """The restore records in the cluster of `nodes`. Every method may raise ClientError."""

    def __init__(self, nodes: Sequence[Address], tunables: Tunables) -> None:
        self._nodes = nodes
        self._tunables = tunables

    def overlapping(self, database: int | None, pattern: bytes | None) -> list[RestoreRecord]:
        """Returns those that the user may read, and whose selection may share a key with the given one."""
        found = []
        for number in range(DATABASES_MAX) if database is None else dict.fromkeys((database, 0)):
            try:
                values = self._call(number, "HVALS", KEY)
            except ClientError as error:
                if error.code != "NOPERM" and KnownError.of(error) is not KnownError.DB_OUT_OF_RANGE:
                    raise
                continue
            try:
                found += [msgspec.json.decode(value, type=RestoreRecord) for value in values]
            except msgspec.DecodeError:
                raise ClientError(f"the key {KEY.decode()} in database {number} is invalid; delete it") from None
        return [each for each in found if each.may_overlap(database, pattern)]

    def check(self, own: RestoreRecord, url: str, *, allows_existing: bool) -> list[RestoreRecord]:
        """Refuses `own` if it would mix two points, or only seem to complete a restore. Returns those it completes."""
        found = self.overlapping(own.database, own.pattern)
        for each in found:
            is_repetition = each.field == own.field
            if not own.has_point_of(each) or (is_repetition and not (allows_existing and own.covers(each))):
                raise ClientError(
                    f"the target has an unfinished restore of {format_time(each.time_us)}; unless it is still running, "
                    f"complete it with `{each.command(url)}`; {each.how_to_abandon()}"
                )
        return [each for each in found if own.covers(each)]

    @contextmanager
    def recording(
        self, own: RestoreRecord, completed: list[RestoreRecord], tally: Tally, warn: Callable[[str], None]
    ) -> Iterator[None]:
        """Records `own` while the block writes its keys. If that succeeds, also deletes the `completed` records."""
        try:
            for command in (("HVALS", KEY), ("HDEL", KEY, b"")):  # a record is useless without these permissions
                self._call(own.database or 0, *command)
            is_new = self._call(own.database or 0, "HSET", KEY, own.field, msgspec.json.encode(own))
        except ClientError as error:
            if error.code != "NOPERM":
                raise
            warn(
                f"the user may not use the key {KEY.decode()}, so a repetition can choose another point; if this "
                f"restore is interrupted, complete it with {own.flags()}"
            )
            yield
            return
        try:
            yield
        except Exception:
            if is_new and not tally.is_partial:
                with suppress(ClientError):
                    self._delete(own)
            raise
        for each in (*completed, own):
            self._delete(each)

    @contextmanager
    def keeping_on_failure(self, own: RestoreRecord) -> Iterator[None]:
        """Records `own` again if the block fails, which comes after the keys and may change the credentials."""
        try:
            yield
        except ClientError as error:
            with suppress(ClientError):
                self._call(own.database or 0, "HSET", KEY, own.field, msgspec.json.encode(own))
            raise ClientError(
                f"{error}; to complete the restore, run it again with {own.flags()}", error.code
            ) from None

    def _delete(self, record: RestoreRecord) -> None:
        self._call(record.database or 0, "HDEL", KEY, record.field)

    def _call(self, database: int, *command: str | bytes) -> Any:
        """Returns the reply to an idempotent command, which is repeated if a node fails."""
        with Target[None](self._nodes, self._tunables) as target:
            return checked(target.repeating(lambda: target.call(database, command, None)))
