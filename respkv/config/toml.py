"""Reads the configuration file in UTF-8 or UTF-16, and reports syntax errors with their line and likely cause."""

from __future__ import annotations

import re
import unicodedata
from typing import Any, Final

from respkv.config.textfile import to_utf8

# The Unicode categories of typographic quotes, spaces and invisible characters.
_CONFUSABLE_CATEGORIES: Final = {"Pi", "Pf", "Ps", "Zs", "Cf"}


def decoded(data: bytes) -> str:
    """Decodes UTF-8 or UTF-16 and normalizes the line endings to `\\n`. Raises ValueError."""
    data = to_utf8(data).replace(b"\r\n", b"\n").replace(b"\r", b"\n")
    try:
        return data.decode()
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ValueError(f"line {line} is not UTF-8: save the file in that encoding") from None


def parse_toml(data: bytes) -> dict[str, Any]:
    """Parses the content of a TOML file. Raises ValueError with the reason."""
    import tomllib  # slow to import, and most tools read no configuration

    text = decoded(data)
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise ValueError(f"not valid TOML: {error}{_cause(str(error), text)}") from None


def _cause(error: str, text: str) -> str:
    """Returns the likely cause of a TOML error as a suffix for its message, or "" if none is known."""
    location = re.search(r"at line (\d+)", error)
    if location is None:
        return ""
    line = text.split("\n")[int(location[1]) - 1]
    for character in line:
        if not character.isascii() and unicodedata.category(character) in _CONFUSABLE_CATEGORIES:
            name = unicodedata.name(character, "character").lower()
            return f"; the line contains a {name} (U+{ord(character):04X})"
    return '; quote strings ("yes"), and write true and false in lower case' if "Invalid value" in error else ""
