from __future__ import annotations

from pathlib import Path

import pytest

from tests.released.version import Program, Version


@pytest.fixture
def released(version: Version, tmp_path: Path) -> Program:
    return version.program(tmp_path / "program")
