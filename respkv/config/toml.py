"""Reads the configuration file in any common encoding, and reports syntax errors with their line and likely cause."""

from __future__ import annotations

import re
import tomllib
import unicodedata
from pathlib import Path
from typing import Any, Final

from respkv.config.textfile import to_utf8

# The Unicode categories of typographic quotes, spaces and invisible characters.
_CONFUSABLE_CATEGORIES: Final = {"Pi", "Pf", "Ps", "Zs", "Cf"}


def read_text(file: Path) -> str:
    """Reads a UTF-8 or UTF-16 file and normalizes its line endings to `\\n`. Raises OSError and ValueError."""
    data = to_utf8(file.read_bytes()).replace(b"\r\n", b"\n").replace(b"\r", b"\n")
    try:
        return data.decode()
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ValueError(f"line {line} is not UTF-8: save the file in that encoding") from None


def read_toml(file: Path) -> dict[str, Any]:
    """Parses a TOML file. Raises OSError, and ValueError with the reason."""
    text = read_text(file)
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
