"""Checks that docs/troubleshooting.md quotes real messages, and lists every warning event and error prefix."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

from tests.support.source import log_events, modules

PAGE = Path(__file__).parents[2] / "docs" / "troubleshooting.md"
# These mean what they mean in Redis, and need nothing from an operator.
ORDINARY_PREFIXES = {
    "BUSYGROUP",
    "ERR",
    "EXECABORT",
    "INVALIDOBJ",
    "NOGROUP",
    "NOPROTO",
    "NOSCRIPT",
    "NOTBUSY",
    "UNBLOCKED",
    "WRONGTYPE",
}


def fragments(heading: str = "") -> set[str]:
    """Returns the code spans in the first column of the tables, in the section `heading` or on the whole page."""
    sections = [section for section in PAGE.read_text().split("\n## ") if section.startswith(heading)]
    cells = re.findall(r"^\|([^|]*)\|", "\n".join(sections), re.MULTILINE)
    return {fragment for cell in cells for fragment in re.findall("`([^`]+)`", cell)}


def literals(node: ast.AST) -> Iterator[str]:
    """Yields the string literals and the constant parts of f-strings in `node`, except docstrings."""
    match node:
        case ast.Expr(value=ast.Constant()):
            pass
        case ast.Constant(value=str(text)):
            yield text
        case _:
            for child in ast.iter_child_nodes(node):
                yield from literals(child)


def error_prefixes() -> Iterator[str]:
    """Yields the first word of every error reply whose text starts with a literal."""
    for module in modules().values():
        for node in ast.walk(module):
            match node:
                case ast.Call(func=ast.Name("RespError"), args=[ast.Constant() | ast.JoinedStr() as text, *_]):
                    yield from re.findall(r"^([A-Z]+) ", next(literals(text), ""))


def test_every_quoted_fragment_is_in_the_code() -> None:
    code = "\0".join(text for module in modules().values() for text in literals(module))
    assert "no leader for the shard" in fragments()
    assert {fragment for fragment in fragments() if fragment not in code} == set()


def test_every_warning_and_error_event_is_listed() -> None:
    serious = {event.name for event in log_events() if event.level not in ("debug", "info")}
    assert serious >= {"no_leader", "node_cannot_start", "config_remark", "change_requested"}
    assert serious - fragments("Log events") == set()


def test_every_listed_event_is_logged() -> None:
    chosen_level = {"script_says"}  # the script selects the logger's method, so `log_events` does not find the call
    assert fragments("Log events") - {event.name for event in log_events()} == chosen_level


def test_every_error_prefix_is_listed() -> None:
    prefixes = set(error_prefixes())
    assert prefixes >= {"CLUSTERDOWN", "TIMEOUT", "MISCONF", *ORDINARY_PREFIXES}
    assert prefixes - ORDINARY_PREFIXES - fragments() == set()
