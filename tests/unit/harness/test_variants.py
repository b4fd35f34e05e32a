"""The selection of the cases that CI runs."""

import subprocess
import sys
from itertools import product

import pytest

from tests.released.version import LATEST, VERSIONS
from tests.support.cluster import ROOT, environment
from tests.support.variants import LATEST_RELEASE, most_diverse


def test_the_kept_cases_cover_every_value_of_every_parameter():
    ids = ["-".join(values) for values in product(("bitcask", "rocksdb"), ("leader", "follower"), "012")]
    assert most_diverse(ids, 3) == ["bitcask-leader-0", "rocksdb-follower-1", "bitcask-leader-2"]
    assert sorted(most_diverse(ids, 100)) == sorted(ids)


@pytest.fixture
def collect(tmp_path):
    """Returns the ids of a test's cases that pytest selects in CI, two release checks and seven nights."""
    (tmp_path / "conftest.py").write_text(
        "from tests.support.variants import left_out_of_turn, mark_variants\n"
        "def pytest_collection_modifyitems(items):\n"
        "    mark_variants(items)\n"
        "    print('ci', *(item.callspec.id for item in items if not item.get_closest_marker('campaign')))\n"
        "    campaigns = {item for item in items if item.get_closest_marker('campaign')}\n"
        "    for name, turn in [('release', 5), ('release', 6), *(('night', 20_000 + each) for each in range(7))]:\n"
        "        kept = campaigns - left_out_of_turn(items, turn, is_nightly=name == 'night')\n"
        "        print(name, *(item.callspec.id for item in kept))\n"
    )

    def collect(*marks):
        (tmp_path / "test_it.py").write_text(
            "\n@pytest.mark.".join(["import pytest", *marks]) + "\ndef test_it(case): ..."
        )
        command = [sys.executable, "-m", "pytest", "--collect-only", "-qs", f"--rootdir={tmp_path}", tmp_path]
        env = environment({}) | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        rows = [line.split() for line in subprocess.check_output(command, env=env, text=True).splitlines()]
        return [[set(row[1:]) for row in rows if row[:1] == [name]] for name in ("ci", "release", "night")]

    return collect


@pytest.mark.slow
def test_each_run_takes_its_count_of_the_cases_and_seven_nights_take_all(collect):
    (ci,), releases, nights = collect("slow", "sample(2, release=4)", "parametrize('case', range(40))")
    assert ci == {"0", "1"}
    assert list(map(len, releases)) == [4, 4]
    assert len(ci.union(*releases)) == 10
    assert list(map(len, nights)) == [6] * 7
    assert ci.union(*nights) == set(map(str, range(40)))


@pytest.mark.slow
def test_the_release_check_keeps_every_planted_bug(collect):
    (ci,), releases, _ = collect("mutation", "parametrize('case', range(10))")
    assert (len(ci), len(releases[0])) == (0, 10)


@pytest.mark.slow
def test_the_release_check_keeps_every_case_with_the_latest_release(collect):
    _, releases, _ = collect("campaign", "sample(release=1)", f"parametrize('case', {list(map(str, VERSIONS))})")
    assert [len(each - {LATEST_RELEASE}) for each in releases] == [1, 1]
    assert LATEST.commit in releases[0] & releases[1]
