"""Saves the variables that restrict access in the configuration files of `respkv cluster`.

A node that is started by hand, or from another shell, would otherwise serve the data without them. A comment marks each
*saved line*, which a later value of its variable replaces. Lines that the operator has written stay as they are.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, cast

import tomlkit
from tomlkit.items import Item

from respkv.cli import cluster_files
from respkv.config import Config, ConfigError, load, options, parsing
from respkv.config.cumulative import CUMULATIVE
from respkv.config.load import from_environment
from respkv.config.rewrite import toml_value
from respkv.config.secret_file import FILE_OPTIONS
from respkv.config.toml import decoded

_MARK: Final = "saved from the environment"
_RESTRICTIONS: Final = frozenset(
    {*FILE_OPTIONS, *FILE_OPTIONS.values(), "aclfile", "sentinel-username", "enable-scripts"}
    | {name for name in options() if name.startswith("tls-")}
)
# A password and its file option replace each other.
_RIVALS: Final = {
    name: rival for pair in FILE_OPTIONS.items() if pair[0] not in CUMULATIVE for name, rival in (pair, pair[::-1])
}


def refuse_unread_passwords(config: Config) -> None:
    """Raises the ConfigError with which each node would refuse a password in a variable that it does not read."""
    if config.unread_passwords:
        from respkv.server import preflight  # slow to import

        preflight.check_users(config)


def check_before_creating(environ: Mapping[str, str]) -> None:
    """Raises ConfigError if `environ` has an unusable password, because files created without it would start open."""
    refuse_unread_passwords(load(environ=environ))
    _restrictions(environ)


def _restrictions(environ: Mapping[str, str]) -> dict[str, Any]:
    given = {name: value for name, value in from_environment(environ, []).items() if name in _RESTRICTIONS}
    return {name: _written(name, value) for name, value in given.items() if value not in ("", (), None)}


def save(file: Path, environ: Mapping[str, str]) -> list[str]:
    """Saves the restrictions in `environ` to `file`, and returns the options that have changed. Raises ConfigError."""
    if not (given := _restrictions(environ)):
        return []
    with parsing(str(file)):
        document = tomlkit.parse(decoded(file.read_bytes()))
    own = {name for name in _RESTRICTIONS if name in document and not line_of(document, name).endswith(_MARK)}
    changed = [name for name, value in given.items() if document.unwrap().get(name) != value]
    for name in own.intersection(changed, {*CUMULATIVE, *map(FILE_OPTIONS.get, CUMULATIVE)}):
        raise ConfigError(options()[name].variable, f"cannot be saved, because {file} sets {name} too; use only one")
    changed = [name for name in changed if own.isdisjoint((name, _RIVALS.get(name)))]
    for name in changed:
        if (rival := _RIVALS.get(name)) and rival not in given:
            document.pop(rival, None)
        document[name] = tomlkit.item(given[name]).comment(_MARK)
    if changed:
        _make_private(file)
        cluster_files.write(file, tomlkit.dumps(document))
    return changed


def line_of(document: tomlkit.TOMLDocument, name: str) -> str:
    """Returns the line that sets option `name`, with its comment."""
    item = cast("Item", document.item(name))  # no option is a table
    return f"{name} = {item.as_string()}{item.trivia.comment_ws}{item.trivia.comment}"


def _written(name: str, value: Any) -> Any:
    if isinstance(value, tuple):
        return [toml_value(name, line) for line in value]
    return toml_value(name, value.absolute() if isinstance(value, Path) else value)


def _make_private(file: Path) -> None:
    try:
        file.chmod(file.stat().st_mode & 0o700)
    except OSError as error:
        raise ConfigError(str(file), error.strerror or str(error)) from None
