"""Checks that the manual quotes whole messages, and explains every warning event and error prefix."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator

from tests.docs.text import DOCS
from tests.support.markdown import section
from tests.support.source import literals, log_events, modules

PAGE = DOCS / "troubleshooting.md"
EVENTS = DOCS / "reference/log-events.md"
# These mean what they mean in Redis, and need nothing from an operator.
ORDINARY_PREFIXES = {
    "BUSYGROUP",
    "BUSYKEY",
    "EXECABORT",
    "IDONTKNOW",
    "INVALIDOBJ",
    "NOGROUP",
    "NOPROTO",
    "NOSCRIPT",
    "NOTBUSY",
    "UNBLOCKED",
    "WRONGTYPE",
}


def first_cells(text: str) -> list[str]:
    """Returns the first cell of each row in the bodies of a text's tables."""
    return re.findall(r"^\| (?!--- )([^|]*) \|.*\n(?!\| ---)", text, re.MULTILINE)


def listed_events() -> set[str]:
    return {event for cell in first_cells(EVENTS.read_text()) for event in re.findall("`([^`]+)`", cell)}


def error_prefixes() -> Iterator[str]:
    """Yields the first word of every error reply whose text starts with a literal."""
    for _, module in modules(r"RespError\("):
        for node in ast.walk(module):
            match node:
                case ast.Call(func=ast.Name("RespError"), args=[ast.Constant() | ast.JoinedStr() as text, *_]):
                    yield from re.findall(r"^([A-Z]+) ", next(literals(text), ""))


def test_every_row_quotes_a_whole_message_or_its_first_sentence() -> None:
    def comparable(text: str) -> str:
        """Omits the error prefix, which the code may add later, and the names of the variable parts."""
        return re.sub(r"<\w+>", "<>", re.sub(r"^[A-Z]+ ", "", text.replace("`", "")))

    messages = {comparable(text) for _, module in modules() for text in literals(module)}
    messages |= {"".join(message.partition(". ")[:2]).rstrip() for message in messages}
    quotes = first_cells(PAGE.read_text())
    assert "`CLUSTERDOWN no leader for the shard of this key`" in quotes
    assert [quote for quote in quotes if comparable(quote) not in messages] == []


def test_every_warning_and_error_event_is_listed() -> None:
    serious = {event.name for event in log_events() if event.level not in ("debug", "info")}
    assert serious >= {"no_leader", "node_cannot_start", "config_remark", "change_requested"}
    assert serious - listed_events() == set()


def test_every_listed_event_is_logged() -> None:
    chosen_level = {"script_says"}  # the script selects the logger's method, so `log_events` does not find the call
    assert listed_events() - {event.name for event in log_events()} == chosen_level


def test_every_error_prefix_is_listed() -> None:
    prefixes = set(error_prefixes())
    assert prefixes >= {"CLUSTERDOWN", "TIMEOUT", "MISCONF", *ORDINARY_PREFIXES}
    text = section(PAGE, "Errors that clients see") + section(DOCS / "clients.md", "Errors and retries")
    assert prefixes - ORDINARY_PREFIXES - set(re.findall(r"`([A-Z]+)\b", text)) == set()
