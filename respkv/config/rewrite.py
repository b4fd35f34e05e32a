"""CONFIG REWRITE: writes the changes made by CONFIG SET to the TOML file, preserving comments and layout."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import tomlkit

from respkv.config.load import ConfigError
from respkv.config.redis import as_text
from respkv.config.toml import read_text
from respkv.config.tree import Config, options


def rewritten(config: Config, changed: set[str]) -> tuple[Path, bytes]:
    """Returns the path of the configuration file, and its content with the `changed` fields updated.

    The content is UTF-8 without a byte-order mark, whatever the original encoding. Raises OSError, and ConfigError if
    there is no file, if it cannot be parsed, or if a value cannot be written as TOML.
    """
    if config.file is None:
        raise ConfigError("config", "The server is running without a config file")
    try:
        document = tomlkit.parse(read_text(config.file))
    except (ValueError, tomlkit.exceptions.TOMLKitError) as error:
        raise ConfigError(str(config.file), f"not valid TOML: {error}") from None
    for name, option in options().items():
        if option.field in changed and "." not in name:
            document[name] = _toml(name, getattr(config, option.field))
    return config.file, tomlkit.dumps(document).encode()


def _toml(name: str, value: Any) -> Any:
    if isinstance(value, bool | int | float):
        return value
    text = as_text(value)
    try:
        text.encode()
    except UnicodeEncodeError:
        raise ConfigError(name, f"{name} is not valid UTF-8, which a TOML file requires") from None
    return text
