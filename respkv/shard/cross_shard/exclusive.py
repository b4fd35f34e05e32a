"""Executes a cross-shard transaction in a round of its own, for the handover of a slot migration.

No other command shares its log entry on shard 0 or its intent on a participant. Shard 0 proposes no other write, not
even a plain SET, until that entry is applied. Every other write therefore executes wholly before or after it.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from respkv.keyspace.suspension import Abandoned
from respkv.replies import errors
from respkv.replies.reply import RespError
from respkv.scripting import Ended
from respkv.shard.handle import ShardHandle
from respkv.shard.state.cross_shard_hooks import LocalShard
from respkv.storage.errors import Damaged

Body = Callable[[LocalShard], None]
"""Executes the transaction on shard 0, including the round's prepare and decision. Raises `Ended` to abort it."""
Done = Callable[[RespError | None], None]
"""Called once: with None after shard 0 has applied the transaction, and otherwise with an error.

After `-TIMEOUT` the outcome is unknown. After any other error, nothing was applied.
"""


@dataclass(slots=True, eq=False)
class _Job:
    body: Body
    done: Done
    term: int
    is_started: bool = False
    is_proposed: bool = False
    is_applied: bool = False


class ExclusiveRound:
    """Executes one exclusive transaction at a time. `home` is this node's interface to shard 0."""

    def __init__(self, home: ShardHandle) -> None:
        self._home = home
        self._job: _Job | None = None

    @property
    def is_active(self) -> bool:
        return self._job is not None

    def start(self, body: Body, done: Done) -> None:
        """Executes `body` as soon as shard 0 has applied its whole log. `done` may be called before this returns."""
        self.review()
        if not self._home.leadership.leads:
            done(errors.cluster_down("this node does not lead shard 0"))
        elif self._job is not None:
            done(errors.cluster_down("another handover is in progress"))
        else:
            self._job = _Job(body, done, self._home.leadership.term)
            self._home.wake()

    def advance(self) -> bool:
        """Starts or completes the transaction, if possible. Returns whether other writes must not be proposed now."""
        job = self._job
        if job is None:
            return False
        self.review()
        job, role = self._job, self._home.attachment.leader_role
        if job is not None and not job.is_started and self._is_caught_up:
            assert role is not None
            job.is_started = True
            role.execution.begin(partial(self._run, job), [])
        return self._job is not None

    def review(self) -> None:
        """Reports the outcome if the transaction is applied, or if this node has lost the leadership of its term."""
        job, home = self._job, self._home
        if job is None:
            return
        if job.is_applied:
            self._finish(job, None)
        elif not home.leadership.leads or home.leadership.term != job.term:
            reason = "shard 0's leader has changed"
            self._finish(job, errors.timeout(reason) if job.is_proposed else errors.cluster_down(reason))

    @property
    def _is_caught_up(self) -> bool:
        group = self._home.leadership.group
        assert group is not None
        is_idle = not group.appending and group.transferring is None
        return group.readable and group.applied == group.log.last_index and is_idle

    def _run(self, job: _Job) -> None:
        machine, role = self._home.state.writer, self._home.attachment.leader_role
        assert machine is not None
        assert role is not None
        now_ms = machine.next_timestamp_ms()
        try:
            result = machine.run_alone(now_ms, job.body)
            columns = result.changes.batch.columns()
        except Ended as ended:
            self._finish(job, ended.reply)
        except Damaged as corruption:
            self._finish(job, errors.unreadable(str(corruption)))
        except Abandoned:
            self._finish(job, errors.cluster_down("shard 0's leader is changing"))
            raise
        else:
            result.changes.after.append(partial(self._on_applied, job))
            job.is_proposed = True
            role.proposer.propose_records(now_ms, [], columns, result)

    def _on_applied(self, job: _Job) -> None:
        job.is_applied = True  # `done` waits for `review`, because the state machine has yet to process the entry
        self._home.wake()

    def _finish(self, job: _Job, error: RespError | None) -> None:
        if self._job is job:
            self._job = None
            self._home.wake()
            job.done(error)
