"""Commits the edits of a node's configuration (`respkv.server.auth.edits`), and updates its digest file."""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections.abc import Callable

import structlog

from respkv.replies.reply import OK, Reply
from respkv.server.auth.digest_file import DigestFile, State
from respkv.server.auth.in_force import UsersInForce
from respkv.system.threads import Worker

log = structlog.get_logger()

Commit = Callable[[Callable[[Reply], None]], None]
"""Replicates the users in force if they differ from the record, and calls its argument with OK or an error."""


class EditCommitter:
    def __init__(self, users: UsersInForce, digest_file: DigestFile, worker: Worker, commit: Commit) -> None:
        self._users = users
        self._digest_file = digest_file
        self._worker = worker
        self._commit = commit
        self._written: State | None = None
        self._writing = asyncio.Lock()
        self._has_failed = self._is_committing = False

    def start(self) -> None:
        """Finds and enforces the edits. The digests are written at once, so that no crash can hide a later edit.

        Raises ConfigError.
        """
        state = self._digest_file.compare(self._users.configured.parts)
        self._users.begin_edits(state)
        with contextlib.suppress(OSError):  # `write_digests` tries again, and logs a failure
            self._digest_file.write(state)
            self._written = state

    def tick(self) -> None:
        """Starts or retries the commit of the edits. Call it periodically."""
        users = self._users
        if users.known and users.has_edits and not (users.is_unreadable or self._is_committing):
            self._is_committing = True
            self._commit(functools.partial(self._on_committed, users.edit_state.pending))

    def _on_committed(self, edits: frozenset[bytes], reply: Reply) -> None:
        self._is_committing = False
        if reply is OK:
            self._users.end_edits(edits)

    @property
    def must_write_digests(self) -> bool:
        return self._written != self._users.edit_state and not self._writing.locked()

    async def write_digests(self) -> None:
        """Updates the digest file. A failure is only logged, so that a full disk cannot block a revocation."""
        async with self._writing:
            if (state := self._users.edit_state) == self._written:
                return
            try:
                await self._worker.run(functools.partial(self._digest_file.write, state))
            except OSError:
                if not self._has_failed:
                    log.exception("users_file_not_written", file=str(self._digest_file.file))
                self._has_failed = True
            else:
                self._written, self._has_failed = state, False
