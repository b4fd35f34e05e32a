"""Combines the values of two configuration sources.

The source with the higher precedence normally replaces a value. A *cumulative option* is a set of entries instead:
users, renamed commands or client classes. As in Redis, each source adds to it, so that a flag for one user cannot drop
a restriction on another. Any other secret option and its file option count as one, but an empty value never replaces a
file, which would leave a node open because of an unset shell variable.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping
from typing import Any, Final

from respkv.config.limits import OutputLimits
from respkv.config.secret_file import FILE_OPTIONS
from respkv.config.typed import unquote


def combine(lower: Mapping[str, Any], higher: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the option values of both sources, by name. `higher` takes precedence."""
    values = {**lower, **higher}
    for name in CUMULATIVE.keys() & lower.keys() & higher.keys():
        values[name] = CUMULATIVE[name](lower[name], higher[name])
    for name, file_option in FILE_OPTIONS.items():
        if name in CUMULATIVE:
            continue
        if higher.get(file_option) and not higher.get(name):
            values.pop(name, None)
        elif higher.get(name) and not higher.get(file_option):
            values.pop(file_option, None)
    return values


def _users(lower: tuple[str, ...], higher: tuple[str, ...]) -> tuple[str, ...]:
    return _lines(lower, higher, key=lambda line: line.partition(" ")[0])


def _renamed_commands(lower: tuple[str, ...], higher: tuple[str, ...]) -> tuple[str, ...]:
    return _lines(lower, higher, key=lambda line: unquote(line.split()[0]).lower())


def _lines(lower: tuple[str, ...], higher: tuple[str, ...], key: Callable[[str], str]) -> tuple[str, ...]:
    replaced = set(map(key, higher))
    return (*(line for line in lower if key(line) not in replaced), *higher)


def _output_limits(lower: OutputLimits, higher: OutputLimits) -> OutputLimits:
    limits = {name: getattr(higher, name) for name in higher.given}
    return dataclasses.replace(lower, **limits, given=lower.given | higher.given)


CUMULATIVE: Final[dict[str, Callable[[Any, Any], Any]]] = {
    "user": _users,
    "rename-command": _renamed_commands,
    "client-output-buffer-limit": _output_limits,
}
