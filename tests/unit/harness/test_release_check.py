"""Runs `make release-check` in a small repository, with one target."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.cluster import ROOT, environment

pytestmark = pytest.mark.slow

CONFTEST = """
from pathlib import Path
from tests.support.release_check import ReleaseCheck
def pytest_addoption(parser):
    parser.addoption("--record", type=Path)
    parser.addoption("--record-target")
def pytest_configure(config):
    config.pluginmanager.register(ReleaseCheck(config))
def pytest_runtest_call(item):
    with open("ran", "a") as file:
        print(item.name, file=file)
"""
TARGETS = """
one other test-redis-8-too:
\t$(BIN)/$(PYTEST) -p xdist $(FLAGS) tests
"""
FILES = {
    ".gitignore": "__pycache__",
    "respkv/node.py": "",
    "pyproject.toml": "",
    "conf/Dockerfile": "",
    "tests/requirements.txt": "",
    "docs/json.md": "",
    "docs/search.md": "",
    "tests/__init__.py": "",
    "tests/conftest.py": CONFTEST,
    "tests/support/pages.py": 'PAGE = "json.md"',
    "tests/jobs/__init__.py": "",
    "tests/jobs/__main__.py": "import tests.jobs.queue",
    "tests/jobs/queue.py": "",
    "tests/jobs/go/main.go": "",
    "tests/test_jobs.py": 'def test_jobs(): ["-m", "tests.jobs"]',
    "README.md": "",
    "tests/test_a.py": "from tests.support.release_check import product_digest\ndef test_a(): ...",  # like the seeds
    "tests/test_guide.py": "from tests.support import pages\ndef test_guide(): ...",
    ".venv/bin/python": f'#!/bin/sh\nexec {sys.executable} "$@"',
    ".venv/bin/pytest": f'#!/bin/sh\nexec {sys.executable} -m pytest "$@"',
}


class Repository:
    def __init__(self, root: Path) -> None:
        self.root = root
        self.output = ""
        for name, text in FILES.items():
            self.write(name, text)
        helpers = [f"tests/support/{name}.py" for name in ("inputs", "release_check", "variants")]
        for name in (".ci/suites", ".ci/python", *helpers):
            self.write(name, (ROOT / name).read_text())
        self.write("Makefile", (ROOT / "Makefile").read_text() + TARGETS)
        for stamp in (".venv/.stamp-dev", ".venv-lowest/.stamp", ".venv-image/.stamp"):
            self.write(stamp, "")
        subprocess.run(["git", "init", "-q", root], check=True)

    def write(self, name: str, text: str) -> None:
        (path := self.root / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(0o755)

    def check(self, *variables: str, passes: bool = True) -> set[str]:
        """Returns the names of the tests that ran."""
        self.write("ran", "")
        command = ["make", "--old-file=tools", "release-check", "RELEASE_TARGETS=one", *variables]
        env = {"PATH": environment({})["PATH"], "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        done = subprocess.run(command, cwd=self.root, env=env, capture_output=True, text=True)
        self.output = done.stdout + done.stderr
        assert (done.returncode == 0) == passes, self.output
        return set((self.root / "ran").read_text().split())


@pytest.fixture
def repository(tmp_path: Path) -> Repository:
    if not (shutil.which("git") and shutil.which("make")):
        pytest.skip("needs git and make")
    return Repository(tmp_path)


@pytest.mark.campaign
def test_an_edit_repeats_the_tests_that_depend_on_it(repository: Repository) -> None:
    every = {"test_a", "test_guide", "test_jobs"}
    assert repository.check("FLAGS=-n1") == every
    for name, repeated in {
        "docs/search.md": set(),
        "README.md": set(),
        "docs/json.md": {"test_guide"},
        "tests/test_a.py": {"test_a"},
        "tests/support/pages.py": {"test_guide"},
        "tests/jobs/queue.py": {"test_jobs"},
        "tests/jobs/go/main.go": {"test_jobs"},
        "tests/conftest.py": every,
        "respkv/node.py": every,
    }.items():
        repository.write(name, FILES[name] + "\n")
        assert repository.check() == repeated, name
    assert repository.check("RELEASE_TARGETS=other") == every


def test_an_interrupted_check_resumes_and_names_what_passed_only_on_a_retry(repository: Repository) -> None:
    tests = """
import os, pytest
@pytest.fixture
def leak():
    yield
    assert os.path.exists("fixed")
def test_leak(leak): ...
def test_interrupted():
    if not os.path.exists("fixed"):
        raise KeyboardInterrupt
"""
    repository.write("tests/test_b.py", tests)
    assert repository.check("RECORDS=records", passes=False) == {"test_a", "test_leak", "test_interrupted"}
    assert "\nfailed: one tests/test_b.py::test_leak" in repository.output
    repository.write("fixed", "")
    assert repository.check("RECORDS=records", "FLAGS=-n1") == {
        "test_leak",
        "test_interrupted",
        "test_guide",
        "test_jobs",
    }
    retries = [line for line in repository.output.splitlines() if line.startswith("passed only")]
    assert retries == ["passed only on a retry: one tests/test_b.py::test_leak (1 failed)"]


def test_only_a_listed_skip_is_permitted(repository: Repository) -> None:
    repository.write("tests/test_b.py", "import pytest\ndef test_b(): pytest.skip('redis-server has no HSETEX')")
    repository.check()
    assert "skipped (1): redis-server has no HSETEX" in repository.output
    repository.check("RELEASE_TARGETS=test-redis-8-too", passes=False)
    assert "does not permit this skip: redis-server has no HSETEX" in repository.output
    repository.write("tests/test_b.py", "import pytest\npytest.importorskip('absent')")
    repository.check(passes=False)
    assert "does not permit this skip: could not import 'absent'" in repository.output


def test_a_missing_redis_8_fails(repository: Repository) -> None:
    repository.check("RELEASE_TARGETS=test-redis-8", passes=False)
    assert "missing: Redis 8" in repository.output


def test_a_change_to_the_product_repeats_the_check_with_another_sample(repository: Repository) -> None:
    marks = ("campaign", "sample(release=4)", "parametrize('case', range(100))")
    repository.write("tests/test_b.py", "\n@pytest.mark.".join(["import pytest", *marks]) + "\ndef test_b(case): ...")
    first = repository.check()
    repository.write("respkv/node.py", "fixed = True")
    second = repository.check()
    assert len(first) == len(second) == 7
    assert first != second


def test_a_change_to_the_product_during_the_check_fails_it(repository: Repository) -> None:
    repository.write("tests/test_b.py", "def test_b(): open('respkv/node.py', 'w').write('fixed = True')")
    repository.check("RELEASE_TARGETS=one other", passes=False)
    assert "the product has changed during the release check" in repository.output


@pytest.mark.parametrize("variable", ["AREA=tests/unit", "RESPKV_TEST_SOAK_S=1", "SIM_SEEDS=1"])
def test_a_variable_that_would_shrink_the_check_fails_it(repository: Repository, variable: str) -> None:
    assert repository.check(variable, passes=False) == set()
    assert "must run whole" in repository.output
