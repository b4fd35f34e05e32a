"""CONFIG REWRITE: writes the changes made by CONFIG SET to the configuration file, preserving comments and layout."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Any

import tomlkit

from respkv.config import machine
from respkv.config.errors import ConfigError
from respkv.config.redis import as_text
from respkv.config.redis_conf import is_redis_conf, quoted
from respkv.config.redis_directives import LOG_LEVELS, MULTI_WORD, canonical
from respkv.config.secret_file import read_password
from respkv.config.textfile import is_pipe, to_utf8
from respkv.config.toml import decoded
from respkv.config.tree import Config, options


def rewritten(config: Config, changed: set[str]) -> tuple[Path, bytes]:
    """Returns the path of the configuration file, and its content updated with the `changed` fields of `config`.

    The content is UTF-8 without a byte-order mark, whatever the original encoding. Raises OSError, and ConfigError if
    there is no file, if it is a pipe, is generated or cannot be parsed, or if a value cannot be written to it.
    """
    if config.file is None:
        raise ConfigError("config", "The server is running without a config file")
    if is_pipe(config.file):
        raise ConfigError("config", "The config file is not a regular file; make the change at its source")
    data = config.file.read_bytes()
    if data.startswith(machine.GENERATED_HEADER.encode()):
        source = config.file.parent.parent / machine.FILE
        raise ConfigError("config", f"The config file is generated at every start; edit {source} instead")
    values = {
        name: getattr(config, option.field)
        for name, option in options().items()
        if option.field in changed and "." not in name
    }
    if "requirepass" in values and config.requirepass_file is not None:
        _check_password_file(config.requirepass_file, values.pop("requirepass"))
    if is_redis_conf(config.file, data):
        return config.file, _redis_conf(data, values)
    try:
        document = tomlkit.parse(decoded(data))
    except (ValueError, tomlkit.exceptions.TOMLKitError) as error:
        raise ConfigError(str(config.file), f"not valid TOML: {error}") from None
    for name, value in values.items():
        document[name] = toml_value(name, value)
    return config.file, tomlkit.dumps(document).encode()


def _check_password_file(file: Path, password: str) -> None:
    """Raises ConfigError unless `file` holds `password`, which must not be copied to the configuration file."""
    with suppress(ValueError):
        if file.is_file() and read_password(file) == password:
            return
    raise ConfigError("requirepass", f"requirepass is read from {file}; write the new password to that file first")


def _redis_conf(data: bytes, values: dict[str, Any]) -> bytes:
    """Returns the `redis.conf` content `data` with the options in `values` set.

    Their old lines are removed. The new ones are appended, so that they also override included files.
    """
    kept = []
    for line in to_utf8(data).splitlines(keepends=True):
        name = b"".join(line.split()[:1]).strip(b"\"'").decode(errors="replace").lower()
        if canonical(name) not in values:
            kept.append(line if line.endswith((b"\n", b"\r")) else line + b"\n")
    return b"".join([*kept, *(_directive(name, value) for name, value in values.items())])


def _directive(name: str, value: Any) -> bytes:
    text = as_text(value.absolute() if isinstance(value, Path) else value)
    if name == "log-level":
        name, text = "loglevel", {ours: theirs for theirs, ours in LOG_LEVELS.items()}[text]
    args = text.split(" ") if name in MULTI_WORD else [text]
    return b" ".join([name.encode(), *map(quoted, args)]) + b"\n"


def toml_value(name: str, value: Any) -> Any:
    """Returns the value of option `name` as a TOML file holds it. Raises ConfigError."""
    if isinstance(value, bool | int | float):
        return value
    text = as_text(value)
    try:
        text.encode()
    except UnicodeEncodeError:
        raise ConfigError(name, f"{name} is not valid UTF-8, which a TOML file requires") from None
    return text
