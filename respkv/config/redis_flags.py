"""Parses a command line in the style of redis-server: `[FILE] [--name ARG...]... [-]`."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from typing import Final

from respkv.config.errors import ConfigError, parsing
from respkv.config.redis_directives import MULTI_WORD, joined, redis_only
from respkv.config.typed import shown_name
from respkv.text.quoting import UnbalancedQuotesError, split_words

STDIN: Final = "-"
"""The first or last word, and the flag, that makes standard input a configuration file."""

_SEPARATORS: Final = {"user": "\n", "rename-command": "\n", "include": "\n", "client-output-buffer-limit": " "}
"""The flags whose repeated values are joined, each with its separator. For any other flag, the last value wins."""
_FLAG_WITH_ARGUMENTS: Final = re.compile(r"--[\w-]+\s")


def redis_flags(words: Sequence[str]) -> dict[str, str] | None:
    """Returns the flags in `words` as name -> value; a leading FILE is returned as `config`. Raises ConfigError.

    Returns None if `words` ask for help, or use nothing that is specific to Redis: a leading file, `STDIN`, a flag that
    only Redis has, a flag with several arguments, such as `--bind a b`, or one word with both, such as `"--port 6379"`.
    """
    if reads_stdin := STDIN in (*words[:1], *words[-1:]) and not _ends_with_value(words):
        words = words[1:] if words[0] == STDIN else words[:-1]
    has_file = bool(words) and not words[0].startswith("-")
    names = {word[2:].partition("=")[0].lower() for word in words if word.startswith("--")}
    if names & {"help", "version"} or "-h" in words:
        return None
    has_redis_flag = names & redis_only() or "include" in names or any(map(_FLAG_WITH_ARGUMENTS.match, words))
    if not (has_file or reads_stdin or has_redis_flag or _has_multiple_arguments(words)):
        return None
    groups = _grouped(words[1:] if has_file else words)
    if has_file and "config" in dict(groups):
        raise ConfigError("--config", "the configuration file is already given as the first argument")
    flags = {"config": words[0]} if has_file else {}
    for name, args in groups:
        with parsing(f"--{shown_name(name)}"):
            value = joined(name, args)
        flags[name] = flags[name] + _SEPARATORS[name] + value if name in flags and name in _SEPARATORS else value
    return flags | ({STDIN: ""} if reads_stdin else {})


def _ends_with_value(words: Sequence[str]) -> bool:
    """Whether a final `-` belongs to the flag before it, as in `--requirepass -`."""
    return words[0] != STDIN and bool(re.fullmatch(r"--[\w-]+", words[-2]))


def _has_multiple_arguments(words: Sequence[str]) -> bool:
    """Whether a flag such as `--bind` has several arguments, or a cumulative one such as `--user` is repeated."""
    groups = _grouped(words) if words and words[0].startswith("--") else []
    repeatable = [name for name, _ in groups if name in _SEPARATORS]
    return len(repeatable) > len(set(repeatable)) or any(len(args) > 1 and name in MULTI_WORD for name, args in groups)


def _grouped(words: Sequence[str]) -> list[tuple[str, list[str]]]:
    """Returns each flag's name with the arguments that follow it."""
    groups: list[tuple[str, list[str]]] = []
    for word in words:
        if _FLAG_WITH_ARGUMENTS.match(word):
            groups.append(_split_flag(word))
        elif word.startswith("--"):
            name, equals, value = word[2:].partition("=")
            groups.append((name.lower(), [value] if equals else []))
        elif groups:
            groups[-1][1].append(word)
        else:
            raise ConfigError("server", "takes one configuration file, followed by flags such as --port 6379")
    return groups


def _split_flag(word: str) -> tuple[str, list[str]]:
    """Returns the name and the arguments in one word, which is quoted like a line of a `redis.conf`."""
    try:
        flag, *args = map(os.fsdecode, split_words(os.fsencode(word)))
    except UnbalancedQuotesError:
        raise ConfigError(word.split(maxsplit=1)[0], "unbalanced quotes") from None
    return flag[2:].lower(), args
