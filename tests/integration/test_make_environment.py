"""Tests the Makefile and the scripts in `.ci`: the interpreter, `make retest`, the CI jobs and missing tools."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def output(*command: str) -> str:
    """Returns the output of `command`, run without the variables of an enclosing `make`."""
    outer = {"MAKEFLAGS", "MFLAGS", "MAKELEVEL", "MAKEOVERRIDES", "PYTHON"}
    env = {name: value for name, value in os.environ.items() if name not in outer}
    return subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True, check=True).stdout.strip()


def test_make_prefers_the_system_python_if_it_is_suitable() -> None:
    python = output(".ci/python")
    assert output(python, "-c", "import sys; print(sys.version_info >= (3, 11))") == "True"
    own = Path("/usr/bin/python3")
    will_do = [own, "-c", "import sys, venv, ensurepip; sys.exit(not (3, 11) <= sys.version_info < (3, 15))"]
    if own.exists() and subprocess.run(will_do, check=False).returncode == 0:
        assert python == str(own)
    assert output("make", "-nB", ".venv/.stamp").startswith(f".ci/venv {python} .")


def test_make_prefers_an_interpreter_that_has_wheels(tmp_path: Path) -> None:
    def python(minor: int) -> str:
        code = f"import sys; sys.version_info = (3, {minor}); exec(sys.argv[2].removesuffix(', ensurepip'))"
        (path := tmp_path / f"python3.{minor}").write_text(f'#!/bin/sh\nexec {sys.executable} -S -c "{code}" "$@"\n')
        path.chmod(0o755)
        return str(path)

    old, suitable, new = map(python, (10, 14, 15))
    assert output(".ci/python", "absent", old, new, suitable) == suitable
    assert output(".ci/python", old, new) == new


def test_the_python_variable_overrides_the_interpreter() -> None:
    assert output("make", "-nB", "PYTHON=mine", ".venv/.stamp").startswith(".ci/venv mine .")


def test_retest_repeats_the_failures_of_each_target_before_the_quick_tests(tmp_path: Path) -> None:
    for name in ("Makefile", "pyproject.toml", "tests", ".ci"):
        (tmp_path / name).symlink_to(ROOT / name)
    for target, failures in {"test-rocksdb": '{"tests/test_a.py::test_a": true}', "test-rest": "{}"}.items():
        (cache := tmp_path / ".pytest_cache" / target / "v/cache").mkdir(parents=True)
        (cache / "lastfailed").write_text(failures)
    commands = output("make", "-nC", str(tmp_path), "PYTHON=mine", "retest")
    failed, quick = (line for line in commands.partition("mypy")[2].splitlines() if "bin/pytest" in line)
    assert failed.startswith("RESPKV_TEST_ENGINE=rocksdb")
    assert "test-rocksdb --last-failed" in failed
    assert "test-quick --cache-clear" in quick


def test_the_jobs_of_the_workflow_together_run_what_ci_runs() -> None:
    variables = output("make", "-s", "--eval=show: ; @echo $(CI_TARGETS); echo $(SUITES)", "show")
    targets, suites = map(str.split, variables.splitlines())
    jobs = re.findall(r"^ {10}- (.*)", (ROOT / ".github/workflows/ci.yml").read_text(), re.M)
    expected = {"lint", "lowest", "test-mutations", *suites, *targets} - {"test", "test-rest"}
    assert sorted(" ".join(jobs).split()) == sorted(expected)


@pytest.mark.parametrize(("ci", "status"), [("", 0), ("true", 1)])
def test_a_missing_redis_fails_only_ci(tmp_path: Path, ci: str, status: int) -> None:
    for tool in ("id", "dirname"):
        (tmp_path / tool).symlink_to(shutil.which(tool))
    result = subprocess.run([ROOT / ".ci/redis"], env={"PATH": str(tmp_path), "CI": ci}, capture_output=True, text=True)
    assert result.returncode == status
    assert "missing: redis-server" in result.stderr


@pytest.mark.parametrize(
    ("version", "ci", "status"), [("1.100.0", "true", 0), ("1.9.0", "true", 1), ("", "true", 1), ("", "", 0)]
)
def test_a_missing_or_old_toolchain_fails_only_ci(tmp_path: Path, version: str, ci: str, status: int) -> None:
    scripts = shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    for tool in ("dirname", "sed", "sort"):
        (tmp_path / tool).symlink_to(shutil.which(tool))
    if version:
        (tmp_path / "cargo").write_text(f"#!/bin/sh\necho cargo {version}\n")
        (tmp_path / "cargo").chmod(0o755)
        (tmp_path / "cc").touch(0o755)
    result = subprocess.run([scripts / "toolchain", "rust"], env={"PATH": str(tmp_path), "CI": ci}, capture_output=True)
    assert result.returncode == status
    assert (b"missing: rust" in result.stderr) == (version != "1.100.0")
