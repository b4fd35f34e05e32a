"""Libraries that cannot be imported."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from respkv.replies.reply import RespError
from respkv.search import libraries


@pytest.fixture
def library(tmp_path: Path, monkeypatch) -> Iterator[Path]:
    """The source file of the only library that search needs."""
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(libraries, "_BASE", libraries._Group(("sample_library",), ("sample_library",)))
    monkeypatch.setattr(libraries, "_failures", {})
    yield tmp_path / "sample_library.py"
    sys.modules.pop("sample_library", None)


@pytest.mark.parametrize(
    ("code", "cause"),
    [
        (None, "No module named"),
        (r"raise RuntimeError('advice\n' * 500 + 'no X86_V2')", "RuntimeError: advice advice .{200,300} no X86_V2"),
        ("raise SystemExit(3)", "SystemExit: 3"),
        ("import os; print('noise', flush=True); os._exit(0)", "status 0"),
        ("import signal; signal.raise_signal(signal.SIGILL)", "SIGILL"),
    ],
    ids=["missing", "exception", "sys.exit", "exit", "signal"],
)
def test_a_failure_names_its_cause_and_is_not_repeated(library: Path, code: str | None, cause: str) -> None:
    if code is not None:
        library.write_text(code)
    libraries.load(())
    library.write_text("")
    assert libraries.are_loaded(())
    with pytest.raises(RespError, match=f"sample_library cannot be loaded .*{cause}.* restart the node"):
        libraries.require()
    assert libraries.failure()
    assert not libraries.failure(definitions=())


def test_a_node_that_cannot_start_the_probe_imports_the_library(library: Path, monkeypatch) -> None:
    library.write_text("")
    monkeypatch.setattr(subprocess, "run", Mock(side_effect=BlockingIOError))
    libraries.require()
    assert "sample_library" in sys.modules
