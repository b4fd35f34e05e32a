from __future__ import annotations

from pathlib import Path

import pytest

from tests.released.version import HERE, LATEST, Program, Version


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Function]) -> None:
    """Marks the tests that run the program of a release before the latest, so that no check grows with each one."""
    for item in items:
        if item.path.parent == HERE and "released" in item.fixturenames and item.callspec.params["version"] != LATEST:
            item.add_marker(pytest.mark.campaign)


@pytest.fixture
def released(version: Version, tmp_path: Path) -> Program:
    return version.program(tmp_path / "program")
