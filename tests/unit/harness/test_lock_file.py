"""Tests that the development lock file, tests/requirements.txt, is consistent with pyproject.toml."""

from __future__ import annotations

import tomllib
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[3]


def locked_versions() -> dict[str, list[str]]:
    """Returns each package's pinned versions, of which there can be one per Python version or platform."""
    versions: dict[str, list[str]] = {}
    for line in (ROOT / "tests" / "requirements.txt").read_text().splitlines():
        if not line.startswith("#"):
            requirement = Requirement(line)
            (pin,) = requirement.specifier
            assert pin.operator == "==", line
            versions.setdefault(canonicalize_name(requirement.name), []).append(pin.version)
    return versions


def test_every_development_dependency_is_pinned_to_an_allowed_version() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras, locked = project["optional-dependencies"], locked_versions()
    for requirement in map(Requirement, [*project["dependencies"], *extras["test"], *extras["dev"]]):
        if requirement.name != project["name"]:
            versions = locked.get(canonicalize_name(requirement.name), [])
            assert versions, f"{requirement} is not locked; run `make lock`"
            assert all(version in requirement.specifier for version in versions), f"{requirement}: run `make lock`"
