"""Tests which interpreter `make` uses to create the virtual environment."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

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
    will_do = [own, "-c", "import sys, venv, ensurepip; sys.exit(sys.version_info < (3, 11))"]
    if own.exists() and subprocess.run(will_do, check=False).returncode == 0:
        assert python == str(own)
    assert output("make", "-nB", ".venv/.stamp").startswith(f".ci/venv {python} .")


def test_the_python_variable_overrides_the_interpreter() -> None:
    assert output("make", "-nB", "PYTHON=mine", ".venv/.stamp").startswith(".ci/venv mine .")
