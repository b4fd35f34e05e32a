"""Generates docs/reference/commands.md from the command table and the notes in docs/compatibility.toml."""

from __future__ import annotations

import tomllib
from collections.abc import Iterator
from typing import Any

import respkv.server.commands  # noqa: F401 - fills the table
from respkv.commands.core.syntax import for_manual
from respkv.commands.core.table import Spec, all_specs
from tests.docs.text import DOCS, codes, paragraph, sentence, table

NOTES: dict[str, Any] = tomllib.loads((DOCS / "compatibility.toml").read_text(encoding="utf-8"))
_REFUSED = "Refused: "  # summary prefix of a command that exists only to explain why it is unsupported
_TITLES = {
    "string": "Strings", "bitmap": "Bitmaps", "hash": "Hashes", "list": "Lists", "set": "Sets",
    "sorted-set": "Sorted sets", "stream": "Streams", "geo": "Geospatial indexes", "hyperloglog": "HyperLogLog",
    "json": "JSON", "search": "Search", "bloom": "Bloom filters",
    "generic": "Keys", "transactions": "Transactions", "scripting": "Scripts and functions", "pubsub": "Pub/Sub",
    "connection": "Connections", "server": "Server", "cluster": "Cluster",
}  # fmt: skip
_MODULE_NOTES = {
    "json": "These commands come from Redis's JSON module; see [JSON documents](../json.md).",
    "search": "These commands come from Redis's search module; see [Search](../search.md).",
    "bloom": "These commands come from Redis's Bloom module; see [Bloom filters](../bloom-filters.md).",
}


def groups() -> dict[str, list[str]]:
    """Returns the names of all Redis 7.0 commands by group."""
    return {group: names.split() for group, names in NOTES["commands"].items()}


def every_spec() -> list[Spec]:
    """Returns all commands and subcommands, sorted by name."""
    found = {spec.name: spec for container in all_specs() for spec in (container, *container.subcommands.values())}
    return sorted(found.values(), key=lambda spec: spec.name.split("|"))


def synopsis(spec: Spec) -> str:
    """Returns a command's syntax in the notation of Redis's manual."""
    # As in Redis 7.0, a few commands such as DEBUG need arguments but document none.
    needs_arguments = abs(spec.arity) > len(spec.name.split("|"))
    syntax = spec.syntax or ("argument..." if needs_arguments else "")
    return f"{_shown(spec.name)} {for_manual(syntax)}".rstrip()


def _shown(name: str) -> str:
    return name.replace("|", " ").upper()


def _difference(spec: Spec, of_redis: set[str]) -> str:
    note = sentence(NOTES["differs"].get(spec.name, ""))
    if spec.name in of_redis:
        return note
    origin = "Only in respkv." if spec.name in NOTES["own"].split() else f"From version {spec.since}."
    return f"{origin} {note}".strip()


def section() -> Iterator[str]:
    """Yields the blocks of the page's generated section."""
    of_redis = {name for names in groups().values() for name in names}
    specs = every_spec()
    supported = {spec.name: spec for spec in specs if not spec.summary.startswith(_REFUSED)}
    different = of_redis & NOTES["differs"].keys()
    yield paragraph(
        f"Redis 7.0 has {len(of_redis)} commands and subcommands. respkv supports {len(of_redis & supported.keys())},"
        f" of which {len(different)} have a difference that is noted below. The other"
        f" {len(of_redis - supported.keys())} are [unsupported](#unsupported-commands)."
    )

    rows: dict[str, list[tuple[str, str, str]]] = {group: [] for group in _TITLES}
    for spec in supported.values():
        if not spec.subcommands or spec.arity == -1:  # a container is listed only if it runs without a subcommand
            rows[spec.group].append((f"`{synopsis(spec)}`", sentence(spec.summary), _difference(spec, of_redis)))
    for group, title in _TITLES.items():
        yield f"## {title}"
        if group in _MODULE_NOTES:  # a module has its own version numbers, and its page lists the differences
            yield _MODULE_NOTES[group]
            yield table(("Command", "Summary"), [row[:2] for row in rows[group]])
        else:
            yield table(("Command", "Summary", "Difference from Redis 7.0"), rows[group])

    refused: dict[str, list[str]] = {}
    for spec in specs:
        if spec.name not in supported:
            refused.setdefault(spec.summary.removeprefix(_REFUSED), []).append(spec.name)
    yield "## Unsupported commands"
    yield "respkv refuses these commands of Redis 7.0 with an explanation:"
    yield _by_reason(refused)
    yield "These commands of later Redis and Valkey versions are unknown to respkv:"
    yield _by_reason({reason: names.split() for reason, names in NOTES["later"].items()})


def _by_reason(names: dict[str, list[str]]) -> str:
    rows = [(codes(map(_shown, found)), sentence(reason)) for reason, found in names.items()]
    return table(("Commands", "Reason or alternative"), rows)
