"""Parsers that convert the value of an option to its type, or reject it.

The input is text from a flag, the environment or CONFIG SET, or a TOML str, int, float or bool. A parser raises
ValueError with only the reason; the caller adds the option's name. For value types that Redis has, a parser accepts the
same input as Redis and uses its error text.

Sizes use Redis's units: 1k is 1000 bytes and 1kb is 1024, and likewise for m, mb, g and gb.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple

from respkv.constants.version import REDIS_VERSION_PATTERN

Parser = Callable[[Any], Any]

INT_MAX: Final = (1 << 31) - 1
UINT_MAX: Final = (1 << 32) - 1
LONG_MAX: Final = (1 << 63) - 1
ULONG_MAX: Final = (1 << 64) - 1

# What a node may announce to its peers and clients. White space, commas and `@` are separators in CLUSTER NODES.
ANNOUNCED_PATTERN: Final = r"^[^\s,@]*$"
ANNOUNCED_LENGTH_MAX: Final = 255

_INTEGER: Final = re.compile(r"0|-?[1-9][0-9]{0,18}")
_DIGITS: Final = re.compile(r"0|[1-9][0-9]{0,18}")
_SIZE: Final = re.compile(r"([0-9]{1,128})([a-z]{0,2})")
_UNITS: Final = {"": 1, "b": 1, "k": 1000, "kb": 1 << 10, "m": 10**6, "mb": 1 << 20, "g": 10**9, "gb": 1 << 30}
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}")
_HOST: Final = re.compile(r"[A-Za-z0-9:][A-Za-z0-9_:.%-]{0,254}")
_SURROGATE: Final = re.compile("[\ud800-\udfff]")
_ADDRESS: Final = re.compile(rf"-?({_HOST.pattern}|\*|::\*)")


class NotASize(ValueError):
    """The value of an option is not a size in Redis's notation. The text is Redis's, which does not say why."""


def integer(low: int, high: int) -> Parser:
    def parse(value: object) -> int:
        if isinstance(value, str) and _INTEGER.fullmatch(value):
            value = int(value)
        if not isinstance(value, int) or isinstance(value, bool) or not ~LONG_MAX <= value <= LONG_MAX:
            raise ValueError("argument couldn't be parsed into an integer")
        return _between(low, value, high)

    return parse


def size(low: int, high: int) -> Parser:
    """Returns a parser for a size in bytes, given as an integer or with a unit."""

    def parse(value: object) -> int:
        if isinstance(value, str) and (match := _SIZE.fullmatch(value.lower())) and match[2] in _UNITS:
            value = min(int(match[1]), ULONG_MAX) * _UNITS[match[2]]
        if not isinstance(value, int) or isinstance(value, bool) or value < 0:
            raise NotASize("argument must be a memory value")
        return _between(low, value, high)

    return parse


def size_or_auto(value: object) -> int | str:
    return "auto" if isinstance(value, str) and value.lower() == "auto" else int(size(0, 1 << 60)(value))


def memory(low: int, high: int) -> Parser:
    """Returns a size parser that, like Redis, reads a value without digits, such as "" or `mb`, as 0."""
    parse = size(low, high)
    return lambda value: parse(f"0{value}" if isinstance(value, str) else value)


def _between(low: int, value: int, high: int) -> int:
    if not low <= value <= high:
        raise ValueError(f"argument must be between {low} and {high} inclusive")
    return value


def ratio(low: float, high: float) -> Parser:
    def parse(value: object) -> float:
        try:
            number = float(value) if isinstance(value, (str, int, float)) and not isinstance(value, bool) else -1.0
        except ValueError:
            number = -1.0
        if not low <= number <= high:
            raise ValueError(f"must be a number from {low} to {high}, not {shown(value)}")
        return number

    return parse


@dataclass(frozen=True)
class Choice:
    """A parser that accepts one of `words`, ignoring case."""

    words: tuple[str, ...]

    def __call__(self, value: object) -> str:
        for word in self.words:
            if isinstance(value, str) and value.lower() == word.lower():
                return word
        raise ValueError(f"argument(s) must be one of the following: {', '.join(self.words)}")


def choice(*words: str) -> Choice:
    return Choice(words)


def yes_no(value: object) -> bool:
    """Parses `yes`, `no` or a TOML boolean."""
    if isinstance(value, bool):
        return value
    word = value.lower() if isinstance(value, str) else ""
    if word not in ("yes", "no"):
        raise ValueError("argument must be 'yes' or 'no'")
    return word == "yes"


def yes_no_optional(value: object) -> str:
    """Parses `yes`, `no`, `optional` or a TOML boolean."""
    if isinstance(value, bool):
        return "yes" if value else "no"
    return choice("no", "yes", "optional")(value)


def percentiles(value: object) -> tuple[float, ...]:
    """Parses numbers from 0 to 100, separated by single spaces or given as a TOML array."""
    words = split(value) if isinstance(value, str) else value if isinstance(value, list | tuple) else [value]
    try:
        found = tuple(map(_number, words))
    except (TypeError, ValueError):
        raise ValueError("Invalid latency-tracking-info-percentiles parameters") from None
    if not all(0 <= number <= 100 for number in found):
        raise ValueError("latency-tracking-info-percentiles parameters should sit between [0.0,100.0]")
    return found


def _number(word: Any) -> float:
    if isinstance(word, str) and (word != word.strip() or "_" in word or not word.isascii()):
        raise ValueError(word)
    number = float(word)
    if math.isnan(number):
        raise ValueError(word)
    return number


def split(value: str) -> list[str]:
    """Splits a multi-word value at every single space, as Redis does."""
    return value.split(" ") if value else []


def parse_strtoll(word: str) -> int:
    """Parses a whole word like C's strtoll: it allows a plus sign and leading zeros, and "" is 0. Raises ValueError."""
    if not re.fullmatch(r"[ \t\n\v\f\r]*[+-]?[0-9]+|", word):
        raise ValueError(word)
    return int(word or 0)


def secret(value: object) -> str:
    """Parses a password, which may contain any bytes. The error does not show the value."""
    if not isinstance(value, str):
        raise ValueError("must be a string: put it in quotes")
    return value


def secret_line(value: object) -> str:
    """Parses a secret that must fit on one line. The error does not show the value."""
    found = secret(value)
    if "\0" in found or "\n" in found:
        raise ValueError("must not contain a line break or a NUL character")
    if _SURROGATE.search(found):  # an undecodable byte of a flag or variable
        raise ValueError("must be valid UTF-8")
    return found


def text(pattern: re.Pattern[str] | None = None, what: str = "a string", *, empty: bool = True) -> Parser:
    def parse(value: object) -> str:
        if not isinstance(value, str) or "\0" in value or "\n" in value:
            raise ValueError(f"must be {what}, not {shown(value)}")
        if (not value and not empty) or (value and pattern and not pattern.fullmatch(value)):
            raise ValueError(f"must be {what}, not {shown(value)}")
        return value

    return parse


def lines(value: object) -> tuple[str, ...]:
    """Parses a TOML list of strings, or text with one item per line. The error omits the value, which may be secret."""
    found = re.split(r"[\r\n]", value) if isinstance(value, str) else value
    if not isinstance(found, list) or not all(isinstance(line, str) and "\0" not in line for line in found):
        raise ValueError("must be a list of quoted strings")
    return tuple(stripped for line in found if (stripped := line.strip()))


def permissions(value: object) -> str:
    """Parses a file mode in octal digits."""
    if type(value) is int and 0o600 <= value <= 0o777:  # TOML parses 0o700 as 448
        raise ValueError(f'must be octal digits without the 0o prefix, such as "{value:o}"')
    if isinstance(value, bool) or not re.fullmatch(r"0?[0-7]{1,3}", str(value)):
        raise ValueError(f"must be octal digits such as 700, not {shown(value)}")
    return str(value)


def path(value: object) -> Path | None:
    if not isinstance(value, (str, Path)) or "\0" in str(value):
        raise ValueError(f"must be a path, not {shown(value)}")
    return Path(value) if str(value) else None


def tls_versions(value: object) -> str:
    """Parses TLS versions separated by spaces."""
    words = value.split() if isinstance(value, str) else []
    if not words or not {word.lower() for word in words} <= {"tlsv1.2", "tlsv1.3"}:
        raise ValueError(f"must be TLSv1.2, TLSv1.3 or both, not {shown(value)}")
    return " ".join(words)


def directory(value: object) -> Path:
    found = path(value)
    if found is None:
        raise ValueError("must not be empty")
    return found


def addresses(value: object) -> str:
    """Parses IP addresses or host names separated by spaces, like Redis's `bind`.

    `*` means every IPv4 address and `::*` every IPv6 address. The prefix `-` marks an address as optional.
    """
    words = value.split() if isinstance(value, str) else []
    if not words or not all(_ADDRESS.fullmatch(word) for word in words):
        raise ValueError(f"must be one or more addresses separated by spaces, not {shown(value)}")
    return " ".join(words)


def shown(value: object) -> str:
    """Formats a value for an error message: on one line, and at most 60 characters long."""
    shown = repr(value)
    return shown if len(shown) <= 60 else shown[:57] + "..."


class Share(NamedTuple):
    """A limit in bytes or as a percentage of some total; 0 means no limit."""

    amount: int
    percent: bool = False

    def of(self, whole: int) -> int:
        return whole * self.amount // 100 if self.percent else self.amount

    def __str__(self) -> str:
        return f"{self.amount}%" if self.percent else str(self.amount)


def share(value: object) -> Share:
    """Parses a size or a percentage such as `5%`."""
    digits = value[:-1] if isinstance(value, str) and value.endswith("%") else ""
    try:
        found = Share(int(digits), digits != "0") if _DIGITS.fullmatch(digits) else Share(memory(0, ULONG_MAX)(value))
    except ValueError:
        raise NotASize("argument must be a memory or percent value") from None
    if found.amount > (100 if found.percent else LONG_MAX):
        raise ValueError("percentage argument must be less or equal to 100")
    return found


def hostname(value: object) -> str:
    """Parses the hostname that is announced to clients; it may be empty."""
    if isinstance(value, str) and len(value) > ANNOUNCED_LENGTH_MAX:
        raise ValueError("Hostnames must be less than 256 characters")
    if not isinstance(value, str) or not re.fullmatch(r"[A-Za-z0-9.-]*", value):
        raise ValueError("Hostnames may only contain alphanumeric characters, hyphens or dots")
    return value


def announced_address(value: object) -> str:
    """Parses the address that is announced to clients; it may be empty. Peers close the link on any other text."""
    is_text = isinstance(value, str) and value.isprintable() and len(value) <= ANNOUNCED_LENGTH_MAX
    if not is_text or not re.fullmatch(ANNOUNCED_PATTERN, str(value)):
        raise ValueError(f"must be one IP address or host name, not {shown(value)}")
    return str(value)


PORT: Final = integer(1, 65535)
PORT_OR_ZERO: Final = integer(0, 65535)
NODE_ID: Final = text(_NAME, "a name of at most 64 letters, digits, '_', '.' and '-'", empty=False)
CLUSTER_ID: Final = text(_NAME, "a name of at most 64 letters, digits, '_', '.' and '-'")
ZONE: Final = text(_NAME, "a name of at most 64 letters, digits, '_', '.' and '-'")
VERSION: Final = text(
    re.compile(REDIS_VERSION_PATTERN), 'a version such as "8.8.0" (three numbers up to 255)', empty=False
)
HOST: Final = text(_HOST, "a host name or address", empty=False)


def optional_host(value: object) -> str:
    """Parses a host name or address that may be empty."""
    return "" if value == "" else str(HOST(value))
