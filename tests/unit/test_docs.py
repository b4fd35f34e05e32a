"""Checks that the manual matches the code: its generated files, its links and the paths that it names.

`python -m tests.docs` regenerates the files.
"""

from __future__ import annotations

import ast
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from respkv.config import Config, options, parameters
from respkv.config.redis import FIXED, WITHOUT_EFFECT
from tests.docs.cli import subcommands, variables
from tests.docs.commands import NOTES, every_spec, groups, synopsis
from tests.docs.files import GENERATED, expected
from tests.docs.options import SECTIONS
from tests.docs.text import DOCS, ROOT
from tests.support.markdown import anchors

PAGES = sorted(DOCS.rglob("*.md"))
MANUAL = [*sorted(ROOT.glob("*.md")), *PAGES]


def relative(path: Path) -> str:
    return str(path.relative_to(ROOT))


@pytest.mark.parametrize("path", GENERATED, ids=relative)
def test_generated_files_are_up_to_date(path: Path) -> None:
    assert path.read_text() == expected(path), "run: python -m tests.docs"


@pytest.mark.slow
def test_generated_files_do_not_depend_on_the_environment(tmp_path: Path) -> None:
    program = "from tests.docs.files import GENERATED, expected; print(ascii([*map(expected, GENERATED)]))"
    other = {"COLUMNS": "30", "FORCE_COLOR": "1", "LC_ALL": "C", "RESPKV_PORT": "1", "RESPKVCLI_SNI": "other"}
    environ = os.environ | other | {"HOME": str(tmp_path), "PYTHONPATH": str(ROOT)}
    output = subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path, env=environ, text=True)
    assert output.strip() == ascii([*map(expected, GENERATED)])


def test_notes_match_the_supported_commands_and_parameters() -> None:
    known = {spec.name for spec in every_spec()}
    assert {*NOTES["differs"], *NOTES["own"].split(), *(name for names in groups().values() for name in names)} <= known
    assert known.isdisjoint(name for names in NOTES["later"].values() for name in names.split())
    reported = set(parameters(Config()))
    assert set(NOTES["parameters"]) <= reported - set(FIXED) - set(WITHOUT_EFFECT)
    assert not set(NOTES["absent-parameters"]) & reported


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("mset", "MSET key value [key value ...]"),
        ("command|getkeys", "COMMAND GETKEYS argument [argument ...]"),
        ("linsert", "LINSERT key <BEFORE | AFTER> pivot element"),
        ("client|reply", "CLIENT REPLY <ON | OFF | SKIP>"),
        (
            "sort_ro",
            "SORT_RO key [BY pattern] [LIMIT offset count] [GET pattern [GET pattern ...]] [ASC | DESC] [ALPHA]",
        ),
    ],
)
def test_a_synopsis_has_the_notation_of_redis(name: str, text: str) -> None:
    assert [synopsis(spec) for spec in every_spec() if spec.name == name] == [text]


def test_every_option_has_a_description_and_a_section() -> None:
    assert not [name for name, option in options().items() if not option.about]
    assert [name for details in SECTIONS.values() for name in details] == list(options()), "edit docs/options.toml"


def test_every_subcommand_and_argument_has_a_description() -> None:
    for name, command in subcommands():
        assert command.help, name
        assert all(each.parameter.help for each in command.assemble_argument_collection() if each.show), name


def test_every_variable_that_the_tools_name_is_in_the_reference() -> None:
    sources = (path.read_text() for path in (ROOT / "respkv").rglob("*.py"))
    assert {name for text in sources for name in re.findall(r"RESPKVCLI_\w*[A-Z]\b", text)} <= variables().keys()


def links(page: Path) -> Iterator[tuple[Path, str]]:
    """Yields the target and the anchor, which may be empty, of each relative link on a page."""
    for path, anchor in re.findall(r"\]\((?!https?:)([^)#]*)#?([^)]*)\)", page.read_text()):
        yield (Path(os.path.normpath(page.parent / path)) if path else page), anchor


def exists(target: Path, anchor: str) -> bool:
    return target.exists() and (not anchor or anchor in anchors(target))


@pytest.mark.parametrize("page", MANUAL, ids=relative)
def test_relative_links_resolve(page: Path) -> None:
    assert not [f"{target}#{anchor}" for target, anchor in links(page) if not exists(target, anchor)]


@pytest.mark.parametrize("page", MANUAL, ids=relative)
def test_named_source_paths_exist(page: Path) -> None:
    paths = re.findall(r"`((?:respkv|tests|conf|docs)/[\w./-]*)`", page.read_text())
    assert not [path for path in paths if not (ROOT / path).exists()]


def methods(source: str) -> dict[str, ast.FunctionDef]:
    """Returns the methods of a module's classes, by their names in the form `Class.method`."""
    classes = (node for node in ast.parse(source).body if isinstance(node, ast.ClassDef))
    return {
        f"{cls.name}.{node.name}": node for cls in classes for node in cls.body if isinstance(node, ast.FunctionDef)
    }


def test_the_architecture_tour_names_and_quotes_real_methods() -> None:
    page = DOCS / "internals/architecture.md"
    _, *steps = re.split(r"\[`(\w+\.\w+)`\]\(([^)]+\.py)\)", page.read_text())
    assert steps
    for name, path, text in zip(steps[::3], steps[1::3], steps[2::3], strict=True):
        source = (page.parent / path).read_text()
        method = methods(source).get(name)
        assert method is not None, f"{path} has no {name}"
        body = " ".join(ast.get_source_segment(source, method).split())
        for excerpt in re.findall(r"```python\n(.*?)```", text, re.DOTALL):  # it quotes the method linked before it
            assert " ".join(excerpt.split()) in body, f"{name} has changed"


@pytest.mark.parametrize("source", ["respkv", "conf", "tests", "Makefile"])
def test_pages_that_the_code_names_exist(source: str) -> None:
    root = ROOT / source
    files = [path for path in (root, *root.rglob("*")) if path.is_file()]
    broken = [
        f"{relative(path)}: {page}#{anchor}"
        for path in files
        if {"__pycache__", "node_modules"}.isdisjoint(path.relative_to(ROOT).parts)
        for page, anchor in re.findall(r"(?<![\w/])(docs/[\w/-]+\.md)#?([\w-]*)", path.read_text(errors="replace"))
        if not exists(ROOT / page, anchor)
    ]
    assert not broken, "\n".join(broken)


def test_the_index_links_to_every_page() -> None:
    index = DOCS / "README.md"
    linked = {index, *(target for target, _ in links(index))}
    assert not [relative(page) for page in PAGES if page not in linked]
