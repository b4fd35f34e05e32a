"""`respkv backup changes` on the archive of a simulated cluster. The leaders and hash tags are as in `slot_moves`."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from unittest.mock import Mock

import pytest

from respkv import cli
from respkv.admin.backup.destination import DestinationError
from respkv.admin.backup.directory import DirectoryDestination
from respkv.admin.backup.objects import Archive, ArchiveError, log_name
from respkv.admin.backup.times import format_time
from respkv.cli import backup_changes
from tests.sim.archiver import SimArchiver, period_of
from tests.sim.cluster import Sim
from tests.support.cluster import environment
from tests.support.synthetic_archive import CountingDestination

pytestmark = pytest.mark.slow

BEFORE, FUTURE = "2000-01-01", "2200-01-01"
FIRST = ["written 0 {a}", "written 0 {g}", "written 0 /wA=", "deleted 0 {a}", "written 1 {g}", "flushed 1"]
MIDDLE = ["flushed None 1", "flushed None 2", "written 2 {g}", "flushed 0", "flushed 1", "flushed None"]
LAST = ["written 0 last"]


@pytest.fixture(scope="module")
def source() -> tuple[dict[str, bytes], str]:
    """The objects of an archive, and the name of the log object with `MIDDLE`. A base copy precedes `LAST`."""
    with Sim(shards=3) as sim:
        archiver, client, other = SimArchiver(sim), sim.client("a"), sim.client("a", db=1)
        archiver.catch_up(2)
        client.mset({"{a}": 1, "{g}": 1})
        client.set(b"\xff\0", 1)
        client.delete("{a}")
        other.hset("{g}", "field", 1)
        other.flushdb()
        archiver.catch_up(2)
        for name in "bc":  # these flushes get the same archive time
            sim.send(name, "FLUSHALL", cluster_view=True)
        sim.run(0.1)
        sim.client("a", db=2).set("{g}", 1)  # so that the next command empties only the other shards
        client.pipeline().flushdb().select(1).flushdb().select(0).execute()
        client.flushall()
        middle = archiver.poll().number
        archiver.catch_up(2)
        assert archiver.take_base()
        archiver.catch_up(2)
        client.set("last", 1)
        archiver.catch_up(2)
    return archiver.destination.objects, log_name(1, middle, middle)


class Command:
    """Runs the command in this process. `lines` and `errors` have the output of the last run."""

    def __init__(self, objects: dict[str, bytes], capsys: pytest.CaptureFixture[str]) -> None:
        self.destination = CountingDestination(dict(objects))
        self._capsys = capsys

    def __call__(self, *flags: str, status: int = 0) -> list[str]:
        found = cli.main(["backup", "changes", "archive", *flags])
        output, self.errors = self._capsys.readouterr()
        assert found == status, self.errors
        self.lines = [json.loads(line) for line in output.splitlines()]
        return [" ".join(map(str, list(line.values())[2:])) for line in self.lines]


@pytest.fixture
def changes(source, monkeypatch, capsys) -> Command:
    command = Command(source[0], capsys)
    monkeypatch.setattr(backup_changes, "destination_of", lambda _text: command.destination)
    end_us = period_of(Archive(command.destination)).until_us
    monkeypatch.setattr(backup_changes, "SYSTEM_CLOCK", Mock(unix_us=lambda: end_us))
    return command


def test_the_lines_name_keys_and_flushes(changes):
    assert changes() == FIRST + MIDDLE + LAST
    assert changes.lines[2]["key_base64"] == "/wA="
    assert changes.lines[6]["time"] == changes.lines[7]["time"]
    assert changes("--database", "1", "--timeline", "1") == [each for each in changes() if each.split()[1] not in "02"]
    assert changes("--match", "l*") == [each for each in changes() if "flushed" in each] + LAST


def test_a_cursor_resumes_without_a_base_copy(changes):
    events, lines = changes(), changes.lines
    changes.destination.requests.clear()
    for at, line in enumerate(lines):
        assert changes("--after", line["cursor"]) == events[at + 1 :]
    assert changes("--after", lines[0]["cursor"], "--match", "{g}")[0] == FIRST[1]
    assert not [name for name in changes.destination.requests if "/base/" in name and not name.endswith("index")]


def test_since_includes_its_time_and_until_does_not(changes):
    events, lines = changes(), changes.lines
    assert (changes("--since", lines[2]["time"], "--until", lines[4]["time"]), changes.errors) == (events[2:4], "")


@pytest.mark.parametrize(("flag", "time"), [("--since", BEFORE), ("--until", FUTURE)])
def test_a_period_that_the_archive_has_only_in_part_is_listed_and_fails(changes, flag, time):
    assert changes(flag, time, status=1) == FIRST + MIDDLE + LAST
    remedy = changes.errors.partition(f"pass {flag} '")[2].partition("'")[0]
    assert changes(flag, remedy) == FIRST + MIDDLE + LAST


@pytest.mark.parametrize(
    ("flags", "status", "message"),
    [
        ("--after archive-1-x", 2, "is not a cursor"),
        ("--after other-1-1000000000000000-0-0", 1, "is not from the archive"),
        ("--after archive-1-900000000000000-0-0", 1, "continue with --since"),
        ("--after archive-1-1-0-0 --timeline 2", 2, "is a cursor of timeline 1"),
        (f"--after archive-1-1-0-0 --since {BEFORE}", 2, "cannot be combined"),
        (f"--since {FUTURE} --until {BEFORE}", 2, "must be before --until"),
        (f"--since {BEFORE} --follow", 1, "are not in the archive"),
        (f"--since {FUTURE}", 2, "is in the future"),
        (f"--until {BEFORE}", 1, "add --since"),
        ("--timeline 2", 1, "timeline 2 has no restorable period"),
    ],
)
def test_a_request_that_cannot_be_served_is_refused(changes, flags, status, message):
    assert changes(*flags.split(), status=status) == []
    assert message in changes.errors


@pytest.mark.parametrize("is_missing", [True, False])
def test_the_remedy_for_a_gap_works(changes, source, is_missing):
    objects, name = changes.destination.objects, source[1]
    _, lines = changes(), changes.lines
    objects[name] = objects[name][:-1] + bytes([objects[name][-1] ^ 1])
    if is_missing:
        del objects[name]
    assert changes("--after", lines[0]["cursor"], status=1) == FIRST[1:]
    assert "continue with --since" in changes.errors
    start = changes.errors.rpartition("timeline 1: ")[2].partition(" UTC")[0]
    assert (changes("--since", f"{start} UTC"), "are not in the archive" in changes.errors) == (LAST, False)
    if is_missing:
        assert changes("--since", lines[6]["time"], status=1) == LAST
        assert "are not in the archive" in changes.errors


def test_follow_waits_for_new_objects_and_for_the_destination(changes, source, monkeypatch):
    events, objects, names = changes(), changes.destination.objects, list(source[0])
    until = changes.lines[-1]["time"]
    later = {name: objects.pop(name) for name in names[names.index(source[1]) :]}

    def pauses() -> Iterator[None]:
        with monkeypatch.context() as patches:
            patches.setattr(changes.destination, "read", Mock(side_effect=DestinationError("it is down")))
            yield
        for name, data in later.items():
            yield objects.update({name: data})

    monkeypatch.setattr(backup_changes, "time", Mock(sleep=Mock(side_effect=pauses())))
    assert changes("--follow", "--until", until) == events[:-1]
    assert "it is down; trying again" in changes.errors


def test_an_archive_that_ends_early_is_reported_once(changes, monkeypatch):
    monkeypatch.setattr(backup_changes, "time", Mock(sleep=Mock(side_effect=[*range(1000), ArchiveError("stop")])))
    changes("--follow", status=1)
    assert changes.errors.count("the archive ends at") == 1


@pytest.mark.parametrize(("age_s", "is_overdue"), [(1, False), (60, True)])
def test_only_an_overdue_archive_comes_with_a_remedy(changes, monkeypatch, age_s, is_overdue):
    now_us = period_of(Archive(changes.destination)).until_us + age_s * 1_000_000
    monkeypatch.setattr(backup_changes, "SYSTEM_CLOCK", Mock(unix_us=lambda: now_us))
    for flags in ((), ("--since", format_time(now_us - 1))):
        changes(*flags, status=1)
        assert ("the archive ends at" in changes.errors, "check that" in changes.errors) == (True, is_overdue)


def test_progress_lines_keep_the_cursor_of_a_filtered_consumer_from_expiring(changes, source):
    changes("--match", "{a}")
    last_match = changes.lines[-1]["cursor"]
    assert changes("--after", last_match, "--match", "{a}", "--progress") == ["progress"] * 2
    current, objects = changes.lines[-1]["cursor"], changes.destination.objects
    for name in list(objects)[1 : list(objects).index(source[1]) + 1]:  # as the retention does; the label stays
        del objects[name]
    assert changes("--after", last_match, status=1) == changes("--after", current) == []


def test_a_progress_line_neither_skips_nor_repeats_a_change(changes):
    events, lines = changes(), changes.lines
    for at in (2, len(FIRST), len(events) - 1):
        changes("--after", lines[0]["cursor"], "--until", lines[at]["time"], "--progress")
        assert changes("--after", changes.lines[-1]["cursor"]) == events[at:]


def test_a_closed_pipe_ends_the_command_silently(source, tmp_path):
    for name, data in source[0].items():
        DirectoryDestination(tmp_path).create(name, data)
    words, pipe = [sys.executable, "-m", "respkv", "backup", "changes", str(tmp_path), "--follow"], subprocess.PIPE
    with subprocess.Popen(words, stdout=pipe, stderr=pipe, env=environment({})) as process:
        process.stdout.close()
        assert (process.stderr.read(), process.wait()) == (b"", 1)
