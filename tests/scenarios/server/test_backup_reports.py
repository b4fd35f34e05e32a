"""BACKUP REPORT and BACKUP FORGET, the INFO fields that reports feed, and the file that keeps them."""

from __future__ import annotations

import errno

import pytest

from respkv.server.backup import archivers
from tests.scenarios.server.archiver import page, report
from tests.sim.cluster import Sim
from tests.sim.storage import files_of

FILE = "journal/archivers"


def fields(sim: Sim) -> dict[str, str]:
    info = sim.info("a", "persistence")
    return {name.removeprefix("backup_"): value for name, value in info.items() if name.startswith("backup_")}


def restart(sim: Sim) -> None:
    sim.kill("a", power=True)
    sim.rejoin("a")


@pytest.mark.slow
@pytest.mark.parametrize("cluster_view", [False, True])
def test_info_shows_the_archive_that_is_furthest_behind_until_the_reports_are_forgotten(
    sim: Sim, cluster_view: bool
) -> None:
    wire, now_ms = sim.connect("a", cluster_view=cluster_view), page(sim, "a", 1).now_ms
    assert fields(sim) == {}
    assert wire(report(restorable_ms=now_ms - 7000, indexes={0: 1})) == b"OK"
    assert wire(report(archive="older", restorable_ms=now_ms - 90_000, indexes={0: 1}, problem="slow")) == b"OK"
    sim.run(2.1)
    assert fields(sim) == {
        "restorable_age_seconds": "92",
        "restorable_time": str(now_ms // 1000 - 90),
        "report_age_seconds": "2",
        "problem": "slow",
    }
    assert (wire("BACKUP FORGET"), wire("BACKUP FORGET"), fields(sim)) == (2, 0, {})


def test_the_age_counts_from_the_first_report_while_nothing_is_restorable(sim: Sim) -> None:
    sim.call("a", report())
    sim.run(3.1)
    sim.call("a", report(run="next"))
    assert list(fields(sim).values()) == ["3", "0", "0", ""]


def test_an_archiver_that_has_not_read_its_archive_keeps_the_previous_position(sim: Sim) -> None:
    sim.call("a", report(restorable_ms=5000, indexes={0: 3}))
    sim.call("a", report(run="next", problem="unreachable"))
    assert (fields(sim)["restorable_time"], fields(sim)["problem"]) == ("5", "unreachable")
    assert sim["a"].server.backup.archivers.needed_after(0, 1) == 3
    sim.call("a", report(run="next", indexes={0: 4}))  # it is copying a new base
    assert (fields(sim)["restorable_time"], sim["a"].server.backup.archivers.needed_after(0, 1)) == ("5", 4)


@pytest.mark.slow
def test_the_problem_of_an_archiver_that_was_replaced_is_not_shown(sim: Sim) -> None:
    sim.call("a", report(problem="disk full"))
    sim.run(archivers.RECENT_S + 1)
    assert fields(sim)["problem"] == "disk full"
    sim.call("a", report(archive="new"))
    assert fields(sim)["problem"] == ""


@pytest.mark.slow
def test_an_archiver_that_has_stopped_is_shown_beside_one_that_runs(sim: Sim) -> None:
    sim.call("a", report(archive="dead", run="dead", restorable_ms=page(sim, "a", 1).now_ms, destination="s3://b/p"))
    sim.run(archivers.RECENT_S + 1.1)
    sim.call("a", report(restorable_ms=page(sim, "a", 1).now_ms))
    found = fields(sim)
    assert (found["restorable_age_seconds"], found["report_age_seconds"]) == ("61", "61")
    assert found["problem"] == "the archiver of s3://b/p has stopped reporting"


def test_an_archiver_without_an_archive_is_shown_until_it_has_one(sim: Sim) -> None:
    failing = sim.connect("a")
    failing(report(archive="second", run="second", problem="denied"))
    sim.run(1)
    sim.call("a", report(restorable_ms=page(sim, "a", 1).now_ms))
    assert (fields(sim)["restorable_time"], fields(sim)["problem"]) == ("0", "denied")
    failing(report(archive="its label", run="second"))
    assert (fields(sim)["problem"], sim.call("a", "BACKUP FORGET")) == ("", 2)


def test_a_second_archiver_is_refused_while_the_first_is_connected_and_reports(sim: Sim) -> None:
    first, second = sim.connect("a"), sim.connect("a")
    address = first("CLIENT INFO").split()[1].decode().removeprefix("addr=")
    assert first(report()) == b"OK"
    assert str(second(report(run="second"))).startswith(f"BUSY the archiver at {address} ")
    assert second(report(archive="other", run="second")) == b"OK"
    sim.run(archivers.EXCLUSIVE_S)
    assert second(report(run="second")) == b"OK"
    assert str(first(report())).startswith("BUSY")
    second.socket.close()
    sim.run(0.01)
    assert first(report()) == b"OK"


def test_the_least_recently_heard_archive_is_dropped(sim: Sim) -> None:
    for archive, index in zip("abcdae", (2, 1, 3, 4, 2, 5), strict=True):
        sim.call("a", report(archive=archive, indexes={0: index}))
    assert sim["a"].server.backup.archivers.needed_after(0, 1) == 2
    assert sim.call("a", "BACKUP FORGET") == archivers.ARCHIVES_MAX


def test_invalid_reports_are_refused(sim: Sim) -> None:
    nested = b"\x81\xa1x" + b"\x91" * 60_000
    for command in (
        *([b"BACKUP", b"REPORT", data] for data in (b"", b"\x80", b"\xc1", b"\x81\xa3run\xa1\xff", nested)),
        *(report(archive=value) for value in ("", "x" * 65, 1)),
        *(report(indexes=value) for value in ({-1: 1}, {0: -1}, {0: 1 << 63}, {"0": 1}, [1])),
        report(run="x" * 65),
        report(restorable_ms=-1),
        report(problem="x" * archivers.REPORT_BYTES_MAX),
    ):
        assert str(sim.call("a", command)).startswith("ERR invalid report: "), command[2][:40]
    assert fields(sim) == {}
    assert sim.call("a", report(restorable_ms=(1 << 63) - 1, later_field=1)) == b"OK"
    assert fields(sim)["restorable_age_seconds"] == "0"


def test_a_problem_becomes_one_plain_info_value(sim: Sim) -> None:
    sim.call("a", report(problem="no\r\nrole:\x1b, a=b " + "é" * 400))
    assert fields(sim)["problem"] == "no  role: , a:b ".ljust(300, "é")


def test_reports_survive_a_restart_until_they_are_forgotten(sim: Sim) -> None:
    for restorable_ms in (1000, 2000):
        sim.call("a", report(restorable_ms=restorable_ms, indexes={0: 1}))
        sim.run(1)
    restart(sim)
    assert fields(sim)["restorable_time"] == "1"  # the second report was not due to be saved
    assert sim.call("a", report(run="next")) == b"OK"
    assert sim.call("a", "BACKUP FORGET") == 1
    restart(sim)
    assert fields(sim) == {}


def test_a_corrupt_file_is_ignored(sim: Sim) -> None:
    sim.call("a", report())
    sim.run(1)
    sim.kill("a")
    files = files_of(sim, "a")
    sim["a"].disk.install(files | {FILE: files[FILE].replace(b"run", b"fun")})
    sim.rejoin("a")
    assert (fields(sim), len(sim.events("file_not_usable"))) == ({}, 1)


def test_a_failed_save_is_repeated(sim: Sim, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_args: object, **_options: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(sim["a"].disk, "create", fail)
        assert sim.call("a", report()) == b"OK"
        sim.run(1)
    assert FILE not in files_of(sim, "a")
    sim.run(archivers.SAVE_EVERY_S + 1)
    assert FILE in files_of(sim, "a")
