"""The archiver of a real node meets a destination that fails, loses objects, or belongs to someone else."""

from __future__ import annotations

import shutil
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

import pytest

from respkv.admin.backup.bases import Head, take_base
from respkv.admin.backup.catalog import Catalog
from respkv.admin.backup.listing import Listing
from respkv.admin.backup.nodes import Members
from respkv.admin.backup.objects import LABEL, Archive, ArchiveError, BadObject
from respkv.admin.backup.run import Schedule
from respkv.admin.client import Address, ClientError
from tests.crash.harness.directories import flip
from tests.support.archiving import (
    QUICK,
    FaultyDirectory,
    archiving,
    backup_field,
    no_space,
    now_us,
    periods,
    restored,
    write,
)
from tests.support.cluster import START_S, STOP_S, NodeProcess, wait_until
from tests.support.running import stable_cluster

KEEP_BYTES = 1 << 20
FREQUENT_UPKEEP = replace(QUICK, base_every_s=0.5)


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    with stable_cluster(tmp_path_factory.mktemp("node"), 1, 2, JOURNAL_KEEP_BYTES=str(KEEP_BYTES)) as cluster:
        yield cluster["n1"]


@pytest.fixture
def node(shared_node: NodeProcess) -> NodeProcess:
    shared_node.call("FLUSHALL")
    shared_node.call("BACKUP", "FORGET")
    return shared_node


@pytest.fixture
def directory(tmp_path: Path) -> FaultyDirectory:
    return FaultyDirectory(tmp_path / "archive")


def wait_for_problem(node: NodeProcess, text: str) -> None:
    wait_until(lambda: text in (backup_field(node, "problem") or ""), f"INFO shows {text!r}")


def test_a_full_destination_is_reported_and_leaves_no_gap(node: NodeProcess, directory: FaultyDirectory) -> None:
    with archiving(directory, node) as archiver:
        archiver.assert_holds(data := write(node))
        with directory.failing(no_space):
            wait_for_problem(node, "No space left")
            data |= write(node)
        archiver.assert_holds(data)
        wait_until(lambda: backup_field(node, "problem") == "", "the problem has ended")


def test_a_destination_that_takes_no_first_object_is_reported(node: NodeProcess, directory: FaultyDirectory) -> None:
    with directory.failing(no_space), archiving(directory, node, replace(QUICK, stop_s=0)):
        wait_for_problem(node, "No space left")
    with archiving(directory, node) as archiver:
        archiver.wait()
        wait_until(lambda: backup_field(node, "restorable_time") != "0", "the first attempt is forgotten")
        assert backup_field(node, "problem") == ""


def test_base_copies_go_on_while_deletes_are_refused(node: NodeProcess, directory: FaultyDirectory) -> None:
    directory.refuses_deletes = True
    with archiving(directory, node, replace(QUICK, retention_s=0.5)) as archiver:
        wait_for_problem(node, "AccessDenied")
        count = len(archiver.wait()[0].bases)
        wait_until(lambda: len(archiver.wait()[0].bases) > count + 1, "more base copies are stored")
        first_us, directory.refuses_deletes = archiver.wait()[0].from_us, False
        wait_until(lambda: archiver.wait()[0].from_us > first_us, "the old ones are deleted")


def test_a_stop_stores_the_last_writes(node: NodeProcess, directory: FaultyDirectory) -> None:
    for _ in ("before the first base copy", "within an interval"):
        with archiving(directory, node, Schedule(interval_s=60)) as archiver:
            count = len(Listing.of(Archive(directory)).logs)
            wait_until(lambda count=count: len(Listing.of(Archive(directory)).logs) > count, "a log object is stored")
            node.call("FLUSHALL")
            data = write(node)
        assert archiver.outcome.exception() is None
        assert restored(directory, periods(directory)[-1]) == data


def test_a_stop_fails_if_the_last_writes_cannot_be_stored(node: NodeProcess, directory: FaultyDirectory) -> None:
    with ExitStack() as running:
        archiver = running.enter_context(archiving(directory, node, replace(QUICK, stop_s=0.5)))
        wait_until(lambda: int(backup_field(node, "restorable_time") or 0), "there is a restorable point")
        with directory.failing(no_space):
            running.close()
    with pytest.raises(ArchiveError, match=r"writes after .* UTC may be missing: .*No space left"):
        archiver.outcome.result()


def test_a_stop_fails_if_the_base_copy_is_gone(node: NodeProcess, directory: FaultyDirectory) -> None:
    with archiving(directory, node) as archiver:
        directory.delete(archiver.wait()[0].bases[0].folder.index_name)
    with pytest.raises(ArchiveError, match="index does not exist"):
        archiver.outcome.result()


def test_an_idle_archiver_stores_an_object_only_every_few_intervals(
    node: NodeProcess, directory: FaultyDirectory
) -> None:
    with archiving(directory, node) as archiver:
        for _ in range(5):
            [period] = archiver.wait()
    archive = Archive(directory)
    headers = [archive.read_log(log.name)[0] for log in Listing.of(archive).logs if log.last > 1]
    times_us = [header.stored_us for header in headers if header.base and header.until_us <= period.until_us]
    assert min(after - before for before, after in pairwise(times_us)) > 4e6 * QUICK.interval_s


def test_a_shorter_retention_is_reported_and_deletes_nothing_yet(node: NodeProcess, directory: FaultyDirectory) -> None:
    with archiving(directory, node, FREQUENT_UPKEEP) as archiver:
        wait_until(lambda: len(archiver.wait()[0].bases) >= 3, "there are three base copies")
    [before] = periods(directory)
    with archiving(directory, node, replace(FREQUENT_UPKEEP, retention_s=0.1)) as archiver:
        wait_for_problem(node, "the retention was 7d 0h and is now 0.1s")
        wait_until(lambda: len(archiver.wait()[0].bases) > len(before.bases), "a pass has ended")
        assert archiver.wait()[0].from_us == before.from_us


def test_an_unmounted_destination_is_reported_and_leaves_no_gap(node: NodeProcess, directory: FaultyDirectory) -> None:
    with archiving(directory, node) as archiver:
        archiver.wait()
        away = directory.root.rename(directory.root.with_name("away"))
        wait_for_problem(node, "does not exist")
        data = write(node)
        away.rename(directory.root)
        archiver.assert_holds(data)


def test_a_slow_destination_leaves_no_gap(node: NodeProcess, directory: FaultyDirectory) -> None:
    with directory.failing(lambda _: time.sleep(2 * QUICK.interval_s)), archiving(directory, node) as archiver:
        archiver.wait()
        archiver.assert_holds(write(node, 100))


def test_a_hung_destination_is_reported_and_does_not_prevent_a_stop(
    node: NodeProcess, directory: FaultyDirectory
) -> None:
    released = threading.Event()
    with directory.failing(lambda _: released.wait(START_S)):
        released.set()
        with archiving(directory, node) as archiver:
            archiver.wait()
            released.clear()
            wait_for_problem(node, "is not responding")
            data = write(node)
        count = len(directory.sizes())
        released.set()
    wait_until(lambda: len(directory.sizes()) > count, "the hung request has ended")
    node.call("BACKUP", "FORGET")
    with archiving(directory, node) as archiver:
        archiver.assert_holds(data)


def test_an_outage_beyond_the_retained_log_is_a_gap(node: NodeProcess, directory: FaultyDirectory) -> None:
    with archiving(directory, node) as archiver:
        archiver.assert_holds(before := write(node))
        with directory.failing(no_space):
            wait_for_problem(node, "No space left")
            last = int(node.shards()[0]["last"])

            def is_trimmed() -> bool:
                node.call("MSET", *(word for key in "abcd" for word in (key, bytes(KEEP_BYTES // 4))))
                fields = node.shards()[0]
                return int(fields["last"]) - int(fields["log_entries"]) > last

            wait_until(is_trimmed, "the node has given up on the archiver")
            node.call("DEL", *"abcd")
        first, second = archiver.assert_holds(before | write(node), gaps=1)
    assert first.until_us < second.from_us
    assert restored(directory, first) == before


def test_a_failed_base_copy_gives_its_room_back(node: NodeProcess, directory: FaultyDirectory) -> None:
    data = write(node)
    with directory.failing(lambda name: "/1-" in name and no_space(name)), archiving(directory, node):
        wait_for_problem(node, "No space left")
    assert not Listing.of(Archive(directory)).bases
    with archiving(directory, node) as archiver:
        archiver.assert_holds(data)


def test_a_hung_upload_releases_the_snapshots(node: NodeProcess, directory: FaultyDirectory) -> None:
    archive, stalled, open_counts = Archive(directory), threading.Event(), []

    def head() -> Head:
        last = Listing.of(archive).logs[-1]
        return Head(last.timeline, last.last, archive.read_log(last.name)[0])

    def hang(name: str) -> None:
        if "/base/" in name and not open_counts:
            assert stalled.wait(START_S)
            wait_until(lambda: b"cmd=backup|read" not in node.call("CLIENT", "LIST"), "the snapshots are released")
            open_counts.append(node.call("CLIENT", "LIST").count(b"cmd=backup|info"))

    with archiving(directory, node) as archiver:
        archiver.wait()
        with directory.failing(hang), pytest.raises(ClientError):
            take_base(archive, Members(Address(node.host, node.port)), head, stalled.set, piece_timeout_s=0.1)
    assert open_counts == [0]


def test_the_loss_of_the_newest_base_copy_is_named(node: NodeProcess, directory: FaultyDirectory) -> None:
    with archiving(directory, node) as archiver:
        wait_until(lambda: archiver.wait()[-1].logs[-1][1].base, "a log object names the base copy")
    name = periods(directory)[0].bases[0].folder.index_name
    shutil.rmtree((directory.root / name).parent)
    assert list(Catalog.read(Archive(directory)).bad) == [name]


def test_a_corrupt_base_copy_is_replaced_after_a_restart(node: NodeProcess, directory: FaultyDirectory) -> None:
    with archiving(directory, node) as archiver:
        [period] = archiver.assert_holds(data := write(node))
    piece = directory.root / period.bases[0].folder.piece_name(0, 0)
    piece.write_bytes(piece.read_bytes()[:-4] + b"????")
    with archiving(directory, node) as archiver:
        wait_until(lambda: len(archiver.wait()[-1].bases) == 2, "another base copy is stored")
        archiver.assert_holds(data)


def test_a_shorter_retention_makes_room_in_a_full_destination(node: NodeProcess, directory: FaultyDirectory) -> None:
    def count_bases() -> int:
        return sum(len(period.bases) for period in periods(directory))

    with archiving(directory, node, FREQUENT_UPKEEP):
        wait_until(lambda: count_bases() >= 3, "there are three base copies")
    count = count_bases()
    with directory.failing(no_space), archiving(directory, node, replace(QUICK, retention_s=0.1, shortens_now=True)):
        wait_until(lambda: 0 < count_bases() < count, "old base copies are deleted")


@pytest.mark.sample(1)
@pytest.mark.parametrize("damage", ["deleted", "corrupt"])
def test_a_new_base_copy_follows_a_bad_log_object(node: NodeProcess, directory: FaultyDirectory, damage: str) -> None:
    # The archiver reads an object again when it merges it, which a short interval brings about soon.
    with archiving(directory, node, Schedule(interval_s=0.01)) as archiver:
        archiver.wait()
        data = write(node)
        victim = archiver.wait()[0].logs[-1][0]
        wait_until(lambda: Listing.of(Archive(directory)).logs[-1].last > victim.last + 64, "the group is complete")
    path = directory.root / victim.name
    path.unlink() if damage == "deleted" else flip(path, victim.size - 1)
    with archiving(directory, node) as archiver:
        wait_until(lambda: archiver.wait()[-1].bases[-1].folder.first_log > victim.last, "a new base copy is stored")
        assert restored(directory, archiver.wait()[-1]) == data


def test_an_emptied_destination_is_filled_again(node: NodeProcess, directory: FaultyDirectory) -> None:
    with archiving(directory, node, replace(QUICK, base_every_s=2)) as archiver:
        archiver.assert_holds(data := write(node))
        shutil.move(directory.root / "000001", directory.root.with_name("removed"))
        directory.delete(LABEL)
        archiver.assert_holds(data)
        wait_until(lambda: not Catalog.read(Archive(directory)).bad, "the archive is intact")


def test_the_numbers_of_lost_log_objects_are_not_reused_before_a_base_copy(
    node: NodeProcess, directory: FaultyDirectory
) -> None:
    with archiving(directory, node, FREQUENT_UPKEEP):
        (period,) = wait_until(lambda: [each for each in periods(directory) if len(each.bases) > 1])
    for log in Listing.of(Archive(directory)).logs:
        if log.last >= period.bases[1].folder.first_log - 1:
            directory.delete(log.name)
    data = write(node)
    with archiving(directory, node) as archiver:
        assert archiver.assert_holds(data, gaps=1)[-1].timeline == 2


def test_all_of_the_retention_stays_restorable(node: NodeProcess, directory: FaultyDirectory) -> None:
    schedule, written = Schedule(retention_s=2, base_every_s=0.5, interval_s=0.02), []
    with archiving(directory, node, schedule) as archiver:
        first_us = archiver.wait()[0].from_us
        while True:
            sent_us = now_us()
            node.call("INCR", "count")
            written.append((sent_us, now_us()))
            (period,) = archiver.wait()
            assert period.from_us <= max(first_us, now_us() - 1e6 * schedule.retention_s)
            try:
                count = int(restored(directory, period, period.from_us).get(b"count", 0))
            except BadObject:  # it has expired meanwhile
                assert archiver.wait()[0].from_us > period.from_us
                continue
            assert sum(acknowledged < period.from_us - 1e6 for _, acknowledged in written) <= count
            assert count <= sum(sent < period.from_us + 1e6 for sent, _ in written)
            if period.from_us > first_us + 2e6:
                break
    assert Listing.of(Archive(directory)).logs[0].first > 1


def test_a_second_archiver_is_refused_and_the_first_continues(node: NodeProcess, directory: FaultyDirectory) -> None:
    with archiving(directory, node) as first:
        first.wait()
        with archiving(directory, node) as second, pytest.raises(ArchiveError, match=r"another archiver.*BUSY"):
            second.outcome.result(STOP_S)
        first.assert_holds(write(node))


def test_one_of_two_archivers_exits_if_no_node_arbitrates(node: NodeProcess, directory: FaultyDirectory) -> None:
    node.call("ACL", "SETUSER", "default", "-backup|report")
    try:
        with archiving(directory, node) as first:
            first.wait()
            with archiving(directory, node) as second:
                data = write(node)
                wait_until(lambda: first.outcome.done() or second.outcome.done(), "one archiver has exited")
                loser, winner = (first, second) if first.outcome.done() else (second, first)
                assert "another archiver is writing" in str(loser.outcome.exception())
                winner.assert_holds(data | write(node))
    finally:
        node.call("ACL", "SETUSER", "default", "+@all")


def test_the_destination_of_another_cluster_is_refused_and_unchanged(
    node: NodeProcess, directory: FaultyDirectory, tmp_path: Path
) -> None:
    with archiving(directory, node) as archiver:
        archiver.wait()
    with stable_cluster(tmp_path / "other", 1, 1) as other:
        for _ in ("with its label", "without"):
            sizes = directory.sizes()
            with archiving(directory, other["n1"]) as archiver, pytest.raises(ArchiveError, match="another cluster"):
                archiver.outcome.result(STOP_S)
            assert directory.sizes() == sizes
            assert backup_field(other["n1"], "problem") is None
            directory.delete(LABEL)
