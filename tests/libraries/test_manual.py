"""Runs the LangGraph example of docs/embedded.md."""

from __future__ import annotations

import os
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from tests.docs.text import DOCS, ROOT
from tests.support.markdown import promised_output, python_program, section

PACKAGES = Path(sysconfig.get_path("purelib", "venv", {"base": ROOT / ".venv-documents"}))
NO_TRACING = {f"{prefix}_TRACING{suffix}": "false" for prefix in ("LANGSMITH", "LANGCHAIN") for suffix in ("", "_V2")}


@pytest.mark.timeout(300)
@pytest.mark.skipif(not (PACKAGES / "langgraph").exists(), reason="LangGraph is missing: `make libraries` installs it")
def test_an_embedded_server_keeps_the_checkpoints_of_a_graph_across_restarts(tmp_path: Path) -> None:
    program = python_program(section(DOCS / "embedded.md", "A LangGraph checkpointer"))
    # The example needs both environments: this one has respkv's dependencies, and the other has the libraries.
    environ = os.environ | NO_TRACING | {"PYTHONPATH": f"{ROOT}{os.pathsep}{PACKAGES}"}
    output = subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path, env=environ, text=True)
    assert output.splitlines() == promised_output(program) != []
