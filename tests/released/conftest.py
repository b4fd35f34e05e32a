from __future__ import annotations

from pathlib import Path

import pytest

from tests.released.version import LATEST, Program


@pytest.fixture(params=[LATEST], ids=str)  # the release check keeps every case that has this id
def released(request: pytest.FixtureRequest, tmp_path: Path) -> Program:
    """The program of the latest release."""
    return request.param.program(tmp_path / "program")
