"""Tests the selection, the scheduling and the time report of `tests/conftest.py`."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.cluster import environment
from tests.support.file_times import cpu_s

pytestmark = pytest.mark.slow

TESTS = """
import pytest
def test_quick(): ...
@pytest.mark.slow
@pytest.mark.parametrize("case", range(3))
def test_slow(case): ...
"""


def test_a_parallel_run_mixes_suites_deselects_quick_tests_and_records_each_file(tmp_path: Path) -> None:
    files = ["tests/integration/test_a.py", "tests/unit/test_b.py"]
    for name in files:
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(TESTS)
    (tmp_path / "tests/conftest.py").write_text((Path(__file__).parents[2] / "conftest.py").read_text())
    options = ["-v", "-n2", "--dist=loadfile", "--no-loadscope-reorder", "--deselect-quick=tests/unit"]
    output = subprocess.check_output(
        [sys.executable, "-m", "pytest", *files, *options, "--rootdir=."],
        cwd=tmp_path,
        env=environment({}) | {"TIMES_FILE": str(tmp_path / "times")},
        text=True,
    )
    assert "[loadfilesched]" not in output, "the scheduler prints its debug log"
    passed = [line.split() for line in output.splitlines() if " PASSED " in line]
    ran = sorted((words[0], words[-1].partition("::")[0]) for words in passed)
    assert ran == [("[gw0]", files[1])] * 3 + [("[gw1]", files[0])] * 4
    assert sorted((tmp_path / "times").read_text().split()[2::3]) == ["(collection)"] * 2 + files


def test_the_cpu_time_includes_a_child_while_it_runs_and_after_it_has_ended() -> None:
    code = "import sys, time\nwhile time.process_time() < 0.3: pass\nprint(flush=True); sys.stdin.read()"
    before_s = cpu_s()
    with subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        child.stdout.readline()
        assert cpu_s() > before_s + 0.2
    assert cpu_s() > before_s + 0.2
