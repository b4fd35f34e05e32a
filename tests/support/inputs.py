"""Finds the files other than the product on which a test file depends, by reading the source.

They are its `conftest.py` files and, starting from these and itself:

- the modules of `tests` that a file imports, or names for `python -m`;
- the pages, scripts and data files whose name or glob pattern ends one of its strings;
- the files in a module's folder, or below it, that nothing imports, such as programs in other languages.
"""

from __future__ import annotations

import re
import subprocess
from functools import cache
from pathlib import Path

ROOT = Path(__file__).parents[2]
TESTS = ROOT / "tests"


@cache
def files(*pathspecs: str) -> list[Path]:
    """Returns the files that git does not ignore, whether or not they are committed."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", "--", *pathspecs]
    names = subprocess.check_output(command, cwd=ROOT, text=True).split("\0")
    return [path for name in names if (path := ROOT / name).is_file()]


def inputs_of(test_file: Path) -> set[Path]:
    found = [test_file, *filter(Path.is_file, (folder / "conftest.py" for folder in _packages_of(test_file)))]
    seen = set(found)
    for path in found:
        if path.suffix == ".py":
            new = _used_by(path) - seen
            found += new
            seen |= new
    return seen


def _packages_of(module: Path) -> list[Path]:
    return [folder for folder in module.parents if folder.is_relative_to(TESTS)]


@cache
def _used_by(module: Path) -> set[Path]:
    beside = set() if module.parent == TESTS else _unimported_below(module.parent)
    return _imported_by(module) | _named_by(module) | beside


@cache
def _imported_by(module: Path) -> set[Path]:
    text = module.read_text()
    names = [*re.findall(r"import (tests[\w.]*)", text)]
    names += [name + suffix for name in re.findall(r'"(tests\.[\w.]+)"', text) for suffix in ("", ".__main__")]
    for package, members in re.findall(r"from (tests[\w.]*) import (\([^)]*|.*)", text):
        names += [package, *(f"{package}.{member}" for member in re.findall(r"\w+", members))]
    paths = [ROOT / name.replace(".", "/") for name in names]
    found = [path.with_suffix(".py") for path in paths]
    found += [folder / "__init__.py" for folder in (*paths, *_packages_of(module))]
    return set(filter(Path.is_file, found))


def _named_by(module: Path) -> set[Path]:
    if module.samefile(__file__):  # its own pathspecs would make every test depend on every page
        return set()
    names = set(re.findall(r'[\w*.-]+(?=")', module.read_text()))
    patterns = [name for name in names if re.fullmatch(r"[\w-]*\*[\w-]*\.\w+", name)]
    candidates = files("docs", ":(glob)*.md", "Makefile", ".ci", ".github", "tests", ":!*.py")
    return {path for path in candidates if path.name in names or any(map(path.match, patterns))}


@cache
def _unimported() -> set[Path]:
    every = files("tests")
    imported = {each for path in every if path.suffix == ".py" for each in _imported_by(path)}
    is_entry = re.compile(r"test_\w+\.py|conftest\.py|__init__\.py").fullmatch
    return {path for path in every if path not in imported and not is_entry(path.name)}


@cache
def _unimported_below(folder: Path) -> set[Path]:
    return {path for path in _unimported() if path.is_relative_to(folder)}
