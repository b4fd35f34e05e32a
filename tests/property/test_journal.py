"""Checks the journal against a model, for any sequence of changes, syncs, crashes and reopens on several shards."""

from __future__ import annotations

import errno
import shutil
import tempfile
from pathlib import Path
from random import Random

from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from respkv.raft.journal import Journal
from respkv.raft.journal_reader import check
from respkv.raft.log import NO_OP, ShardLog, VoterStatus
from tests.support.fault_disk import PowerLossDisk
from tests.unit.raft.journals import opened

SHARDS = (0, 1)
Model = tuple[int, str | None, tuple[tuple[bytes, int, int], ...]]


def seen(shard_log: ShardLog) -> Model:
    return shard_log.term, shard_log.voted_for, tuple(shard_log)


class JournalMachine(RuleBasedStateMachine):
    """Checks a journal against a model.

    `turns` holds the logs after each flush, by frame. A crash must leave one of them that is no older than the last
    sync.
    """

    @initialize()
    def begin(self) -> None:
        self.path = Path(tempfile.mkdtemp(dir="/dev/shm" if Path("/dev/shm").is_dir() else None))
        self.disk = PowerLossDisk(self.path)
        self.journal = self._open()
        self.model = {shard: [0, None, [(NO_OP, 1, 0)]] for shard in SHARDS}
        self.turns = [(self.journal.sequence, self._model())]
        self.rolls: list[tuple[int, dict[int, Model]]] = []
        self.in_flight: list[tuple[tuple[int, ...], int]] = []

    def _open(self) -> Journal:
        return opened(self.path, SHARDS, self.disk, segment_bytes=1500)

    def _model(self) -> dict[int, Model]:
        return {shard: (term, vote, tuple(log)) for shard, (term, vote, log) in self.model.items()}

    shards = st.sampled_from(SHARDS)

    @rule(shard=shards, sizes=st.lists(st.integers(0, 700), min_size=1, max_size=4))
    def add(self, shard: int, sizes: list[int]) -> None:
        term, _, log = self.model[shard]
        for size in sizes:
            entry = (b"\0" + b"%d" % len(log) * (size // 2), log[-1][1] + 1, term)
            log.append(entry)
            self.journal.logs[shard].add(*entry)

    @rule(shard=shards, back=st.integers(1, 6))
    def truncate(self, shard: int, back: int) -> None:
        log = self.model[shard][2]
        if len(log) > 1:
            position = max(1, len(log) - back)
            self.journal.logs[shard].truncate(log[position][1])
            del log[position:]

    @rule(shard=shards, share=st.floats(0, 1))
    def trim(self, shard: int, share: float) -> None:
        log = self.model[shard][2]
        position = round(share * (len(log) - 1))
        index = log[position][1]
        if index <= self.journal.logs[shard].durable:
            self.journal.logs[shard].trim(index)
            log[: position + 1] = [(NO_OP, index, log[position][2])]

    @rule(shard=shards, ahead=st.integers(1, 9))
    def reset(self, shard: int, ahead: int) -> None:
        state = self.model[shard]
        index = state[2][0][1] + ahead + (len(state[2]) > 5) * len(state[2])
        state[2][:] = [(NO_OP, index, state[0])]
        self.journal.logs[shard].reset(index, state[0])

    @rule(shard=shards, voter_status=st.sampled_from(VoterStatus))
    def lose(self, shard: int, voter_status: VoterStatus) -> None:
        shard_log = self.journal.logs[shard]
        shard_log.lose()
        shard_log.set_voter_status(voter_status)
        self.model[shard][2][:] = [(NO_OP, 1, 0)]

    @rule(shard=shards, higher=st.integers(0, 2), vote=st.sampled_from([None, "a", "node-b"]))
    def set_term(self, shard: int, higher: int, vote: str | None) -> None:
        state = self.model[shard]
        state[0] += higher
        state[1] = vote
        self.journal.logs[shard].setCurrentTerm(state[0], vote)

    @rule()
    def flush(self) -> None:
        before, segments = self.journal.sequence, len(self.journal._files.segments)
        self.journal.flush()
        if len(self.journal._files.segments) > segments:
            self.rolls.append((self.journal.sequence, self._only_checkpoint()))
        if self.journal.sequence > before:
            self.turns.append((self.journal.sequence, self._model()))
            self.in_flight.append((self.journal.start_sync(), self.journal.sequence))

    def _only_checkpoint(self) -> dict[int, Model]:
        """Returns the state after a crash in which only the checkpoint of a rollover reached the disk.

        That is the newest bases, terms and votes. They are valid without the records that follow, because the state
        machine holds everything below a base.
        """
        left = {}
        for shard, (term, vote, log) in self._model().items():
            old = self.turns[-1][1][shard][2]
            kept = [entry for entry in old if entry[1] > log[0][1]] if any(e[1:] == log[0][1:] for e in old) else []
            left[shard] = (term, vote, (log[0], *kept) if log[0][1] >= old[0][1] else old)
        return left

    @precondition(lambda self: self.in_flight)
    @rule(whole=st.booleans())
    def sync(self, whole: bool) -> None:
        """Completes the newest sync request, or only the oldest while newer ones stay pending."""
        descriptors, sequence = self.in_flight.pop(-1 if whole else 0)
        self.in_flight = [request for request in self.in_flight if request[1] > sequence]
        for descriptor in descriptors:
            self.disk.sync(descriptor)
        self.journal.sync_done(sequence)
        newest = max(position for position, (frame, _) in enumerate(self.turns) if frame <= sequence)
        del self.turns[:newest]
        self.rolls = [roll for roll in self.rolls if roll[0] > sequence]

    @rule()
    def release(self) -> None:
        self.journal.release()

    @rule(seed=st.integers(0, 1 << 20), full=st.booleans())
    def crash(self, seed: int, full: bool) -> None:
        """Crashes and reopens the journal. With `full`, there is no space for a new segment at startup."""
        self.journal._failed = True
        self.journal.close()
        self.disk.rng = Random(seed)
        self.disk.lose_power()
        assert {finding.kind for finding in check(self.path)[0]} <= {"torn"}
        self.disk.fail("allocate", errno.ENOSPC, times=int(full))
        self._recover([model for _, model in self.turns + self.rolls])

    @rule(full=st.booleans())
    def reopen(self, full: bool) -> None:
        self.journal.close()
        self.disk.lose_power(keeps_some=False)  # closing must have synced everything
        self.disk.fail("allocate", errno.ENOSPC, times=int(full))
        self._recover([self._model()])

    def _recover(self, possible: list[dict[int, Model]]) -> None:
        self.journal = self._open()
        found = {shard: seen(shard_log) for shard, shard_log in self.journal.logs.items()}
        assert found in possible
        self.model = {shard: [term, vote, list(log)] for shard, (term, vote, log) in found.items()}
        self.turns = [(self.journal.sequence, found)]
        self.in_flight = []
        self.rolls = []

    @invariant()
    def logs_match_the_model(self) -> None:
        for shard, shard_log in self.journal.logs.items():
            assert seen(shard_log) == self._model()[shard]
            assert shard_log.bytes == sum(len(command) for command, _, _ in shard_log[1:])
            assert 0 < shard_log.durable <= shard_log.last_index

    @invariant()
    def durable_entries_survive_any_crash(self) -> None:
        for shard, shard_log in self.journal.logs.items():
            for entry in shard_log[1:]:
                if entry[1] <= shard_log.durable:
                    assert all(self._holds(model[shard], entry) for _, model in self.turns)
            if shard_log.state_durable:
                state = (shard_log.term, shard_log.voted_for)
                assert all(model[shard][:2] == state for _, model in self.turns)

    @staticmethod
    def _holds(model: Model, entry: tuple[bytes, int, int]) -> bool:
        return entry in model[2] or entry[1] <= model[2][0][1]

    def teardown(self) -> None:
        if hasattr(self, "journal"):
            self.journal._failed = True
            self.journal.close()
            shutil.rmtree(self.path)


TestJournal = JournalMachine.TestCase
TestJournal.settings = settings(
    max_examples=120, stateful_step_count=40, deadline=None, suppress_health_check=list(HealthCheck)
)
