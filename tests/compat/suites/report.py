"""Summarizes runs of third-party test suites: one outcome per test, a table by file, and the failure reasons.

A test counts as passed or failed only if respkv implements every command it sends. For the other tests, the report
lists the missing commands.
"""

from __future__ import annotations

import json
import re
import tomllib
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.table import Table

# Failure messages that identify features outside respkv's scope.
_EXPECTED_REASONS = (
    (r"'(zset|hash|list|set|stream|hll)-[a-z-]+'", "needs settings of collections"),
    (r"Command '\w+' not found|Invalid command specified", "needs other commands in its tables"),
    (r"unknown command '\w+'|\w+ command doesn't exist in Redis commands", "needs other commands"),
    (r"movablekeys|\[lsearch .*(eval|function.list)", "needs other commands in its tables"),
    (r"replication_stream|'min-replicas-to-write'", "needs Redis's replication"),
    (r"Try (FUNCTION|SCRIPT) HELP|'lua-time-limit'|'busy-reply-threshold'", "needs scripts"),
    (r"(?i)'appendonly'|loadaof|debug reload|'repl-[a-z-]+'|bgsave|bgrewriteaof|slaveof", "needs Redis's files"),
    (r'key "\w+" not known in dictionary|\.manifest|trying to load the RDB', "needs Redis's files"),
)

_SCRIPTING = frozenset(["eval", "eval_ro", "evalsha", "evalsha_ro", "fcall", "fcall_ro", "function", "script"])
_SCRIPT_FILES = frozenset(["unit/scripting", "unit/functions"])
_LIST = Path(__file__).parents[3] / "docs" / "compatibility.toml"
REDIS_COMMANDS = frozenset(
    name for names in tomllib.loads(_LIST.read_text())["commands"].values() for name in names.split()
)


def missing(sent: Iterable[str], known: Iterable[str]) -> tuple[str, ...]:
    """Returns the Redis commands in `sent` that are not `known`. Names invented by tests are ignored."""
    return tuple(sorted((set(sent) & REDIS_COMMANDS) - set(known)))


def scripts(sent: Iterable[str]) -> bool:
    """Whether these commands require scripts or functions."""
    return not _SCRIPTING.isdisjoint(sent)


@dataclass(frozen=True)
class Outcome:
    """One test's result. `status` is passed, failed or skipped; `missing` lists commands that respkv lacks."""

    file: str
    name: str
    status: str
    message: str = ""
    missing: tuple[str, ...] = ()
    scripts: bool = False

    @property
    def reason(self) -> str:
        """Returns a short label for the cause of the failure."""
        if self.missing:
            return "needs " + ", ".join(sorted(self.missing)).upper()
        if "CROSSSLOT" in self.message or "don't hash to the same slot" in self.message:
            return "keys in several slots"
        for pattern, reason in _EXPECTED_REASONS:
            if re.search(pattern, self.message):
                return reason
        return "differs"


def table(outcomes: Sequence[Outcome], title: str) -> Table:
    """Builds a table with a row per file, a total, and a row for the tests that involve scripts."""
    shown = Table(title=title)
    shown.add_column("file")
    for column in ("passed", "differs", "several slots", "needs others", "skipped", "passed, %"):
        shown.add_column(column, justify="right")
    for file in [*dict.fromkeys(outcome.file for outcome in outcomes), "all"]:
        shown.add_row(file, *_row([o for o in outcomes if file in (o.file, "all")]))
    shown.add_row("with scripts", *_row([o for o in outcomes if o.scripts or o.file in _SCRIPT_FILES]))
    return shown


def _row(outcomes: Iterable[Outcome]) -> list[str]:
    count: Counter[str] = Counter()
    for outcome in outcomes:
        if outcome.status == "failed":
            count[outcome.reason.split()[0]] += 1
        elif outcome.status == "passed" and outcome.missing:
            count["needs"] += 1
        else:
            count[outcome.status] += 1
    asked = count["passed"] + count["differs"] + count["keys"]
    share = f"{100 * count['passed'] / asked:.1f}" if asked else ""
    return [str(count[kind]) for kind in ("passed", "differs", "keys", "needs", "skipped")] + [share]


def show(outcomes: Sequence[Outcome], title: str, messages: bool) -> None:
    """Prints the table, followed by every failure that is not caused by a missing command."""
    console = Console(width=120, highlight=False)
    console.print(table(outcomes, title))
    lacking = Counter(name for outcome in outcomes for name in outcome.missing)
    if lacking:
        console.print("commands that tests miss: " + ", ".join(f"{n.upper()} ({k})" for n, k in lacking.most_common()))
    for outcome in outcomes:
        if outcome.status == "failed" and not outcome.reason.startswith("needs"):
            console.print(f"\n{outcome.file}: {outcome.name} [{outcome.reason}]", style="bold", markup=False)
            if messages:
                console.print(outcome.message[:1500], markup=False)


def save(outcomes: Sequence[Outcome], path: Path) -> None:
    rows: list[dict[str, Any]] = [asdict(outcome) for outcome in outcomes]
    path.write_text(json.dumps(rows, indent=1))
