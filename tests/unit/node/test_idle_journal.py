"""The journal shrinks while a node is idle and grows again under load, without losing entries."""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from respkv.constants.tunables import Tunables
from respkv.node.idle_journal import IdleJournal
from respkv.raft import receipt
from respkv.raft.journal import Journal
from respkv.raft.journal_reader import read_logs
from tests.support.clock import ManualTime
from tests.support.fault_disk import FaultDisk

SEGMENT_BYTES = 256 << 10
SMALL_BYTES = 16 << 10
ENTRY_BYTES = 1000
TUNABLES = Tunables(journal_idle_segment_bytes=SMALL_BYTES, journal_idle_bytes=2 * ENTRY_BYTES + 500)
IDLE_S = TUNABLES.journal_idle_after_s


class Node:
    """A journal with one shard, a fake clock, and a worker whose jobs run at the start of the next poll."""

    def __init__(self, directory: Path) -> None:
        self.disk = FaultDisk()
        self.time = ManualTime()
        self.journal = Journal.open(
            directory, [0], segment_bytes=SEGMENT_BYTES, disk=self.disk, clock=self.time.clock, tunables=TUNABLES
        )
        self.log = self.journal.logs[0]
        self._jobs: list[tuple[Callable[[], None], Callable[[BaseException | None], None]]] = []
        self._idle = IdleJournal(
            self.journal, lambda *job: self._jobs.append(job), self.journal.flush_and_wait, self.time.clock, TUNABLES
        )

    def write(self, entries: int) -> None:
        for _ in range(entries):
            self.log.add(bytes(ENTRY_BYTES), self.log.last_index + 1, 1)
            self.journal.flush_and_wait()

    def run(self, seconds: float, *, trims: bool = True) -> None:
        """Polls twice per second. With `trims`, the log is trimmed as an idle replica does."""
        for _ in range(int(2 * seconds)):
            self.time.advance(0.5)
            while self._jobs:
                job, done = self._jobs.pop(0)
                try:
                    job()
                except OSError as error:
                    done(error)
                else:
                    done(None)
            self.journal.release()
            self._idle.poll()
            if trims and self.journal.is_idle and self.journal.pinned():
                self.log.trim(self.log.last_index)

    def file_sizes(self) -> list[int]:
        """Returns the sizes of the files, after checking that they hold the log."""
        assert list(read_logs(self.journal.directory)[0][0]) == list(self.log)
        return sorted(
            path.stat().st_size for path in self.journal.directory.iterdir() if path.name not in ("lock", receipt.NAME)
        )


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    node = Node(tmp_path)
    yield node
    node.journal.close()


def test_a_segment_with_few_frames_is_truncated_and_keeps_its_entries(node: Node) -> None:
    node.write(2)
    node.run(IDLE_S - 1)
    assert node.file_sizes() == [SEGMENT_BYTES]
    node.run(3)
    assert (node.file_sizes(), node.log.base_index) == ([SMALL_BYTES], 1)


def test_full_segments_and_the_spare_are_replaced_by_one_small_segment(node: Node) -> None:
    node.write(600)
    node.run(IDLE_S - 1)
    assert node.file_sizes() == [SEGMENT_BYTES] * 3
    node.run(10)
    assert node.file_sizes() == [SMALL_BYTES]
    sequence = node.journal.sequence
    node.run(10 * IDLE_S)
    assert node.journal.sequence == sequence


def test_occasional_writes_keep_the_journal_small(node: Node) -> None:
    for _ in range(50):
        node.run(IDLE_S + 5)
        assert sum(node.file_sizes()) == SMALL_BYTES
        node.write(1)


def test_entries_that_are_not_trimmed_keep_their_segment_and_cause_no_more_small_ones(node: Node) -> None:
    node.write(100)
    for _ in range(30):
        node.run(IDLE_S + 5, trims=False)
        node.write(1)
    assert node.file_sizes() == [SMALL_BYTES, SEGMENT_BYTES, SEGMENT_BYTES]


@pytest.mark.parametrize("entries_before", [0, 100], ids=["truncated", "rolled over"])
def test_a_small_segment_grows_ahead_of_the_writes(node: Node, entries_before: int) -> None:
    node.write(entries_before)
    node.run(IDLE_S + 10)
    for _ in range(50):
        node.write(4)
        node.run(0.5)
    assert node.file_sizes() == [SEGMENT_BYTES]


def test_writes_that_outrun_the_growth_continue_in_a_full_segment(node: Node) -> None:
    node.run(IDLE_S + 10)
    node.write(5)
    node.run(0.5)
    node.write(50)
    node.run(1)
    assert node.file_sizes() == [4 * SMALL_BYTES, SEGMENT_BYTES]


def test_a_full_disk_only_postpones_shrinking(node: Node) -> None:
    node.write(100)
    with node.disk.fail("write", errno.ENOSPC, when=lambda call: not any(call.data)):  # clearing a segment
        node.run(IDLE_S + 10)
        assert node.file_sizes() == [SEGMENT_BYTES]
    node.run(10)
    assert node.file_sizes() == [SMALL_BYTES]
