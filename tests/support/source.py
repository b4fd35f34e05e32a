"""Parses respkv's source code, and finds the log events and the suggested commands in it."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import respkv
from respkv.reporting.suggestions import NAMES

LEVELS = {"debug", "info", "warning", "error", "exception", "critical"}
_LOGGER = re.compile(r"(log|audit_log|event|structlog)\b")  # also matches `log.bind(...)` and `structlog.get_logger()`
_SUGGESTS = r"(suggestions\.)?suggest|suggestions\.command"


class LogEvent(NamedTuple):
    """One log call. `name` is the source text of the argument if that is not a literal."""

    place: str
    level: str
    name: str


def modules(pattern: str = "") -> Iterator[tuple[Path, ast.Module]]:
    """Yields each file of the package in which the regular expression `pattern` occurs, with its syntax tree.

    The trees are not cached: their million objects would slow down every later full garbage collection.
    """
    for file in sorted(Path(respkv.__file__).parent.rglob("*.py")):
        if re.search(pattern, text := file.read_text()):
            yield file, ast.parse(text)


def literals(node: ast.AST) -> Iterator[str]:
    """Yields the string literals in `node`, except docstrings. Each field of an f-string becomes `<>`."""
    match node:
        case ast.Expr(value=ast.Constant()):
            pass
        case ast.Constant(value=str(text)):
            yield text
        case ast.JoinedStr(values=parts):
            yield "".join(part.value if isinstance(part, ast.Constant) else "<>" for part in parts)
        case _:
            for child in ast.iter_child_nodes(node):
                yield from literals(child)


def log_events() -> Iterator[LogEvent]:
    """Yields every log call in respkv; a conditional name yields both of its values."""
    for file, module in modules(rf"\.({'|'.join(LEVELS)})\("):
        for node in ast.walk(module):
            match node:
                case ast.Call(func=ast.Attribute(value=logger, attr=level), args=args) if level in LEVELS:
                    if not _LOGGER.match(ast.unparse(logger)):
                        continue
                    for event in args:  # arguments after the event name must be keywords
                        for name in (event.body, event.orelse) if isinstance(event, ast.IfExp) else (event,):
                            shown = str(name.value) if isinstance(name, ast.Constant) else ast.unparse(name)
                            yield LogEvent(f"{file.name}:{node.lineno}", level, shown)


def suggestions_in_source() -> set[str]:
    """Returns the arguments of each command that a message or the banner suggests.

    `<>` stands for a field of an f-string, and `<path>` for a variable argument of `suggest`.
    """
    found = set()
    for file, module in modules(r"`respkv |suggest\(|suggestions\.command\("):
        if file.stem == "suggestions":
            continue
        # Texts of several lines are help and generated files.
        found |= {
            each for text in literals(module) if "\n" not in text for each in re.findall("`respkv ([^`]+)`", text)
        }
        for node in ast.walk(module):
            if isinstance(node, ast.Call) and re.fullmatch(_SUGGESTS, ast.unparse(node.func)):
                found.add(" ".join(arg.value if isinstance(arg, ast.Constant) else "<path>" for arg in node.args))
    return found - NAMES
