"""The configuration file as text: read however an editor has saved it, and told line and cause where it is no TOML."""

from __future__ import annotations

import re
import tomllib
import unicodedata
from pathlib import Path
from typing import Any, Final

from respkv.fileio.textfile import without_mark

# Categories of typographic quotes, of spaces, and of what is not seen at all.
_LOOKS_LIKE_ANOTHER: Final = {"Pi", "Pf", "Ps", "Zs", "Cf"}


def read_text(file: Path) -> str:
    """A text in UTF-8 or UTF-16, its lines ended by `\\n`. Raises OSError, and ValueError with the reason."""
    data = without_mark(file.read_bytes()).replace(b"\r\n", b"\n").replace(b"\r", b"\n")
    try:
        return data.decode()
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ValueError(f"line {line} is not UTF-8: save the file in that encoding") from None


def read_toml(file: Path) -> dict[str, Any]:
    """Its tables. Raises OSError, and ValueError with the reason."""
    text = read_text(file)
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise ValueError(f"not valid TOML: {error}{_cause(str(error), text)}") from None


def _cause(error: str, text: str) -> str:
    """What is probably meant by an error that only says where something is wrong."""
    place = re.search(r"at line (\d+)", error)
    if place is None:
        return ""
    line = text.split("\n")[int(place[1]) - 1]
    for character in line:
        if not character.isascii() and unicodedata.category(character) in _LOOKS_LIKE_ANOTHER:
            name = unicodedata.name(character, "character").lower()
            return f"; it has a {name} (U+{ord(character):04X})"
    return '; text stands in quotes ("yes"), true and false are in lower case' if "Invalid value" in error else ""
