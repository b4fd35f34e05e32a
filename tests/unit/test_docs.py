"""Checks that the manual matches the code: its generated tables, its links and the paths that it names.

`python -m tests.unit.test_docs` regenerates the tables in docs/compatibility.md.
"""

from __future__ import annotations

import re
import textwrap
import tomllib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import pytest

import respkv.server.commands  # noqa: F401 - fills the table
from respkv.commands.core.table import Spec, all_specs, find
from respkv.config import Config, parameters
from respkv.config.redis import ALIASES, FIXED, WITHOUT_EFFECT

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
MANUAL = sorted([*ROOT.glob("*.md"), *DOCS.rglob("*.md")])
PAGE = DOCS / "compatibility.md"
REMARKS: dict[str, Any] = tomllib.loads((DOCS / "compatibility.toml").read_text())
ABSENT_PARAMETERS = REMARKS["absent-parameters"]
COMMANDS, PARAMETERS = "<!-- generated from the command table: -->\n", "<!-- generated from the configuration: -->\n"
END = "<!-- end of generated section -->\n"
REFUSED = "Refused: "  # summary prefix of a command that exists only to explain why it is unsupported


def groups() -> dict[str, list[str]]:
    """Returns the names of all Redis 7.0 commands by group."""
    return {group: names.split() for group, names in REMARKS["commands"].items()}


def support(name: str) -> tuple[str, str]:
    """Returns a command's status (compatible, differs, rejected or missing) and a note about it."""
    spec = find(name.encode())
    if spec is None:
        return "missing", "unknown command"
    if spec.summary.startswith(REFUSED):
        return "rejected", spec.summary.removeprefix(REFUSED)
    remark = REMARKS["differs"].get(name, "")
    return ("differs" if remark else "compatible"), remark


def multi_key_lists() -> Iterator[str]:
    """Yields the section on how multi-key commands behave with several shards."""
    multi_key = [
        spec for spec in every_spec() if spec.kind == "data" and (spec.first != spec.last or spec.keys_of is not None)
    ]
    yield "### With several shards\n\n"
    yield "Multi-key commands are [atomic across shards](sharding.md). These lists describe cluster version 1.\n\n"
    for begin, fans_out in (
        ("Each shard executes its part of these independently: FLUSHALL, KEYS, SCAN,", True),
        ("These need their keys in one slot, as in Redis Cluster:", False),
    ):
        yield listed((shown(spec.name) for spec in multi_key if (spec.fan_out is not None) == fans_out), begin) + "\n"


def shown(name: str) -> str:
    return name.replace("|", " ").upper()


def listed(found: Iterable[str], begin: str = "") -> str:
    text = f"{begin} {', '.join(found)}".strip()
    return textwrap.fill(text, 120, break_long_words=False, break_on_hyphens=False) + "\n"


def command_tables() -> Iterator[str]:
    found = {name: support(name) for names in groups().values() for name in names}
    statuses = [status for status, _ in found.values()]
    yield f"\nRedis 7.0 has {len(found)} commands and subcommands. In respkv, {statuses.count('compatible')} are "
    yield f"compatible, {statuses.count('differs')} differ, {statuses.count('rejected')} are rejected with an\n"
    yield f"explanation, and {statuses.count('missing')} are missing.\n\n"
    for title, included in (("Commands that differ", {"differs"}), ("Unsupported commands", {"rejected", "missing"})):
        yield f"### {title}\n\n| Command | Note |\n| --- | --- |\n"
        yield from (f"| {shown(name)} | {note} |\n" for name, (status, note) in found.items() if status in included)
        yield "\n"
    yield "### Compatible commands\n\n"
    for group, names in groups().items():
        yield listed((shown(name) for name in names if found[name][0] == "compatible"), f"**{group}:**") + "\n"
    yield from multi_key_lists()
    yield "### Later versions\n\nThese commands of later Redis and Valkey versions are supported:\n\n"
    yield "| Command | Since |\n| --- | --- |\n"
    for spec in every_spec():
        if spec.name not in found:
            since = "respkv only" if spec.name in REMARKS["own"].split() else spec.since
            yield f"| {shown(spec.name)} | {since} |\n"
    yield "\nThese are not:\n\n| Commands | Note |\n| --- | --- |\n"
    for reason, names in REMARKS["later"].items():
        yield f"| {', '.join(map(shown, names.split()))} | {reason} |\n"
    yield "\n"


def every_spec() -> list[Spec]:
    return [
        spec
        for container in all_specs()
        for spec in (container, *(child for name, child in sorted(container.subcommands.items()) if name.islower()))
    ]


def parameter_tables() -> Iterator[str]:
    yield "\n| Parameter | Difference |\n| --- | --- |\n"
    for name, remark in sorted((REMARKS["parameters"] | ABSENT_PARAMETERS).items()):
        yield f"| {name} | {'missing: ' if name in ABSENT_PARAMETERS else ''}{remark} |\n"
    yield "\n**Fixed:**\n" + listed(f"{name} `{value}`" if value else name for name, value in sorted(FIXED.items()))
    yield "\n**Without effect:**\n" + listed(iter(sorted(WITHOUT_EFFECT)))
    yield "\n**Aliases:**\n" + listed(f"{alias} ({name})" for alias, name in sorted(ALIASES.items()))
    yield "\n"


def with_generated(page: str) -> str:
    """Returns the page with the sections between the markers regenerated."""
    for begin, tables in ((COMMANDS, command_tables()), (PARAMETERS, parameter_tables())):
        head, _, rest = page.partition(begin)
        _, _, tail = rest.partition(END)
        page = head + begin + "".join(tables) + END + tail
    return page


def test_generated_tables_are_up_to_date() -> None:
    page = PAGE.read_text()
    assert (page.count(COMMANDS), page.count(PARAMETERS), page.count(END)) == (1, 1, 2)
    assert page == with_generated(page), "run: python -m tests.unit.test_docs"


def test_notes_match_the_supported_commands_and_parameters() -> None:
    known = {spec.name for spec in every_spec()}
    assert set(REMARKS["differs"]) <= known
    assert known.isdisjoint(name for names in REMARKS["later"].values() for name in names.split())
    reported = set(parameters(Config()))
    assert set(REMARKS["parameters"]) <= reported - set(FIXED) - set(WITHOUT_EFFECT)
    assert not set(ABSENT_PARAMETERS) & reported


def anchors(page: Path) -> set[str]:
    """Returns the anchors that GitHub generates for a page's headings."""
    headings = re.findall(r"^#+ (.*)$", page.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", MANUAL, ids=lambda page: str(page.relative_to(ROOT)))
def test_relative_links_resolve(page: Path) -> None:
    broken = []
    for path, anchor in re.findall(r"\]\((?!https?:)([^)#]*)#?([^)]*)\)", page.read_text()):
        target = page.parent / path if path else page
        if not target.exists() or (anchor and anchor not in anchors(target)):
            broken.append(f"{path}#{anchor}")
    assert not broken


@pytest.mark.parametrize("page", MANUAL, ids=lambda page: str(page.relative_to(ROOT)))
def test_named_source_paths_exist(page: Path) -> None:
    paths = re.findall(r"`((?:respkv|tests|conf|docs)/[\w./-]*)`", page.read_text())
    assert not [path for path in paths if not (ROOT / path).exists()]


if __name__ == "__main__":
    PAGE.write_text(with_generated(PAGE.read_text()))
