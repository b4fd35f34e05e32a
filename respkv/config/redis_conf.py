"""The syntax of `redis.conf`: one directive per line, with Redis's quoting and `include`."""

from __future__ import annotations

import glob
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from respkv.config.errors import ConfigError, parsing
from respkv.config.textfile import TRAILING_COMMENT, invisible_character, is_comment, read_configured, to_utf8
from respkv.text.quoting import UnbalancedQuotesError, split_words, without_quoted

_TOML_LINE: Final = re.compile(rb"\[|[\w.\"'-]+\s*=")
_PLAIN_WORD: Final = re.compile(rb"[\w./:%-]+")


class Directive(NamedTuple):
    """One line of a `redis.conf`."""

    name: str  # in lower case
    args: list[str]
    location: str  # FILE:LINE
    advice: str = ""  # the likely cause if the line is invalid


def is_redis_conf(file: Path, data: bytes) -> bool:
    """Whether `data`, the content of `file`, is in Redis's format and not TOML.

    Unless the name ends in `.toml`, the syntax of the first setting decides. Raises ConfigError.
    """
    if file.suffix.lower() == ".toml":
        return False
    first = next((line for _, line in _settings(file, data)), None)
    return file.suffix.lower() == ".conf" if first is None else not _TOML_LINE.match(first)


def _settings(file: Path, data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yields the lines that are neither blank nor comments, with their numbers. Raises ConfigError."""
    with parsing(str(file)):
        lines = to_utf8(data).splitlines()
    for number, line in enumerate(lines, 1):
        if line.strip() and not line.lstrip().startswith(b"#"):
            yield number, line.strip()


def _has_trailing_comment(line: bytes) -> bool:
    """Whether an unquoted `#` follows a directive's arguments. Redis takes it for another argument."""
    name, *args = without_quoted(line).split()
    return any(map(is_comment, args[2 if name.lower() == b"rename-command" else 1 :]))


class Reader:
    """Collects the directives of a file and its includes.

    Redis changes its working directory at each `dir`, so a later `include` or `dir` is relative to it. The methods
    raise ConfigError if a line cannot be parsed.
    """

    def __init__(self) -> None:
        self.directives: list[Directive] = []
        self.files: list[Path] = []
        self._directory = Path()

    def read(self, file: Path, data: bytes, parents: tuple[Path, ...] = ()) -> None:
        """Adds the directives in `data`, the content of `file`, which the files `parents` include."""
        self.files.append(file)
        for number, line in _settings(file, data):
            location = f"{file}:{number}"
            if advice := invisible_character(line.split()[0]):
                raise ConfigError(location, advice)
            if _has_trailing_comment(line):
                raise ConfigError(location, TRAILING_COMMENT)
            try:
                name, *args = map(os.fsdecode, split_words(line))
            except UnbalancedQuotesError:
                raise ConfigError(location, "unbalanced quotes") from None
            name = name.lower()
            if name in ("include", "dir") and (len(args) != 1 or not args[0] or "\0" in args[0]):
                raise ConfigError(location, f"{name}: takes one path")
            if name == "include":
                self._include(args[0], self._directory, f"{location}: include", (*parents, file.resolve()))
                continue
            if name == "dir":
                self._directory /= args[0]
                args = [str(self._directory)]
            self.directives.append(Directive(name, args, location, invisible_character(line)))

    def include_flag(self, pattern: str) -> None:
        """Adds the files of `--include`. Like other paths in flags, `pattern` is relative to the working directory."""
        if not pattern or "\0" in pattern:
            raise ConfigError("--include", "takes one path")
        self._include(pattern, Path(), "--include", ())

    def _include(self, pattern: str, folder: Path, location: str, parents: tuple[Path, ...]) -> None:
        is_pattern = any(character in pattern for character in "*?[")
        names = sorted(glob.glob(pattern, root_dir=folder)) if is_pattern else [pattern]  # noqa: PTH207
        for name in names:
            file = folder / name
            try:
                data = read_configured(file)
            except OSError as error:
                raise ConfigError(location, f"{file}: {error.strerror}") from None
            if file.resolve() in parents:
                raise ConfigError(location, f"{file} includes itself")
            self.read(file, data, parents)


def quoted(word: str) -> bytes:
    """Formats `word` as one argument of a directive."""
    data = os.fsencode(word)
    if _PLAIN_WORD.fullmatch(data):
        return data
    return b'"%b"' % re.sub(rb'[^ -~]|["\\]', lambda match: b"\\x%02x" % match[0][0], data)
