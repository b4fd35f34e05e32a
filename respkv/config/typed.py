"""Tolerates common input mistakes: stray whitespace and quotes, unexpanded paths, and misspelled names.

CONFIG SET uses none of this; it takes values literally, as Redis does.
"""

from __future__ import annotations

import difflib
import os
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final

_INVISIBLE: Final = r"[\s\ufeff\u200b-\u200f\u2060]+"
_AROUND: Final = re.compile(rf"^{_INVISIBLE}|{_INVISIBLE}$")
_QUOTES: Final = frozenset({'""', "''", "\u201c\u201d", "\u2018\u2019"})
_VARIABLE: Final = re.compile(r"\$(\w+|\{\w+\})")
_FOREIGN_SIZE: Final = re.compile(r"([0-9]{1,20}(?:\.[0-9]{1,20})?) *([kmgt])(i?b?)")
_PASSWORD: Final = re.compile(r"((?<!by)pass(word|wd|phrase)?s?|pas+wo?r?d|pwd|\b(pw|auth|credentials?))(file)?\b")
_OTHER_PASSWORD: Final = re.compile(r"sentinel|tls|ssl|key-|master|primary|clients|empty|\bno-")


def unquote(text: str) -> str:
    """Strips the surrounding whitespace and one pair of quotes, which environment files often leave in a value."""
    text = _AROUND.sub("", text)
    quoted = text[1:-1]
    if len(text) > 1 and text[0] + text[-1] in _QUOTES and text[0] not in quoted and text[-1] not in quoted:
        return _AROUND.sub("", quoted)
    return text


def resolve_path(text: str, folder: Path) -> tuple[str, str]:
    """Returns the path that the user meant by `text`, relative to `folder`, and a warning or "". Raises ValueError.

    The text is unquoted and `~` is expanded. However, if a file or non-empty directory exists under the literal name,
    that name is used.
    """
    path = os.path.expanduser(unquote(text))  # noqa: PTH111 - a Path forgets the ./ of ./~name
    variable = _VARIABLE.search(path)
    if path == text and not variable and not path.startswith("~"):
        return text, ""
    if _is_in_use(folder / text):
        return text, f"{text!r} exists under exactly this name and is used; if another path is meant, rename it"
    if path.startswith("~"):
        name = path.partition("/")[0]
        raise ValueError(f"cannot expand {name}: no such user; use ./{path} for a literal path")
    if variable:
        raise ValueError(f"{variable[0]} is not expanded in a path: write its value instead")
    return path, ""


def _is_in_use(path: Path) -> bool:
    try:
        return any(path.iterdir()) if path.is_dir() else path.exists()
    except OSError:
        return True  # it exists but cannot be inspected


def size_advice(value: object) -> str:
    """Says how to write a rejected size. It converts notations such as `2Gi`, `1.5gb`, `512 MiB` and `1tb`."""
    from fractions import Fraction  # slow to import, and every tool imports this module

    match = _FOREIGN_SIZE.fullmatch(str(value).lower())
    if match is None:
        return "write a whole number of bytes, or of kb, mb or gb"
    base, suffix = (1024, "b") if match[3] else (1000, "")
    size_bytes = int(Fraction(match[1]) * base ** ("kmgt".index(match[2]) + 1))
    units = ((f"{letter}{suffix}", base**power) for power, letter in ((3, "g"), (2, "m"), (1, "k")))
    unit, factor = next((each for each in units if size_bytes % each[1] == 0), ("", 1))
    return f"sizes are whole numbers with Redis's units, so write {value} as {size_bytes // factor}{unit}"


def shown_name(name: str) -> str:
    """Returns an option's name for an error message, without a value that was joined to it and may be a password."""
    return re.sub(r"(?s)[^\w.-].+", "...", name)


def did_you_mean(name: str, known: Iterable[str], prefix: str = "") -> str:
    """Returns a suffix such as `, did you mean port?` if a known name is similar, otherwise ""."""
    names = {_normalized(each): each for each in known}
    normalized = _normalized(name)
    if normalized not in names and (option := password_option(name)) and option in names:
        normalized = option
    exact = [each for each in names if each == normalized or each.endswith(f"-{normalized}")]
    close = min(exact, key=len, default=None) or next(iter(difflib.get_close_matches(normalized, names, n=1)), None)
    return f", did you mean {prefix}{names[close]}?" if close else ""


def password_option(name: str) -> str | None:
    """Returns the option for the clients' password if an unknown `name` seems to mean that, otherwise None.

    The most similar name is often that of another password, with which the data would stay unprotected.
    """
    normalized = _normalized(name).strip("-")
    is_misspelled = difflib.get_close_matches(normalized.removesuffix("-file"), ["requirepass"], cutoff=0.8)
    if not (is_misspelled or _PASSWORD.search(normalized)) or _OTHER_PASSWORD.search(normalized):
        return None
    return "requirepass-file" if normalized.endswith(("file", "path")) else "requirepass"


def _normalized(name: str) -> str:
    return re.sub(r"[._]", "-", name.lower())
