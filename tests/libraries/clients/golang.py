"""Builds the programs in `go/`."""

from __future__ import annotations

import shutil
import subprocess
from functools import cache
from pathlib import Path

import pytest

from tests.docs.text import ROOT
from tests.libraries.clients.examples import with_examples


@cache
def go_program(name: str) -> Path:
    """Builds `go/NAME` with the manual's examples, and returns the executable."""
    if not ((ROOT / ".toolchains/go/bin/go").exists() or shutil.which("go")):
        pytest.skip("needs Go: run `.ci/toolchain go`")
    project = with_examples(Path(__file__).with_name("go"), "go", ".go")
    command = [ROOT / ".ci/go", "build", "-buildvcs=false", "-o", "bin/", f"./{name}"]
    done = subprocess.run(command, cwd=project, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return project / "bin" / name
