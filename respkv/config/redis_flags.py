"""Parses a command line in the style of redis-server: `[FILE] [--name ARG...]...`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from respkv.config.load import ConfigError
from respkv.config.redis_directives import MULTI_WORD, joined, redis_only

_SEPARATORS: Final = {"user": "\n", "rename-command": "\n", "client-output-buffer-limit": " "}
"""The flags whose repeated values are joined, each with its separator. For any other flag, the last value wins."""


def redis_flags(words: Sequence[str]) -> dict[str, str] | None:
    """Returns the flags in `words` as name -> value; a leading FILE is returned as `config`. Raises ConfigError.

    Returns None if `words` ask for help, or use nothing that is specific to Redis: a leading file, a flag that only
    Redis has, or a flag with several arguments, such as `--bind a b`.
    """
    has_file = bool(words) and not words[0].startswith("-")
    names = {word[2:].partition("=")[0].lower() for word in words if word.startswith("--")}
    if names & {"help", "version"} or "-h" in words:
        return None
    if not (has_file or names & redis_only() or _has_multiple_arguments(words)):
        return None
    if has_file and "config" in names:
        raise ConfigError("--config", "the configuration file is already given as the first argument")
    flags = {"config": words[0]} if has_file else {}
    for name, args in _grouped(words[1:] if has_file else words):
        try:
            value = joined(name, args)
        except ValueError as error:
            raise ConfigError(f"--{name}", str(error)) from None
        flags[name] = flags[name] + _SEPARATORS[name] + value if name in flags and name in _SEPARATORS else value
    return flags


def _has_multiple_arguments(words: Sequence[str]) -> bool:
    """Whether a flag such as `--bind` has several arguments, or a cumulative one such as `--user` is repeated."""
    groups = _grouped(words) if words and words[0].startswith("--") else []
    repeatable = [name for name, _ in groups if name in _SEPARATORS]
    return len(repeatable) > len(set(repeatable)) or any(len(args) > 1 and name in MULTI_WORD for name, args in groups)


def _grouped(words: Sequence[str]) -> list[tuple[str, list[str]]]:
    """Returns each flag's name with the arguments that follow it."""
    groups: list[tuple[str, list[str]]] = []
    for word in words:
        if word.startswith("--"):
            name, equals, value = word[2:].partition("=")
            groups.append((name.lower(), [value] if equals else []))
        elif groups:
            groups[-1][1].append(word)
        else:
            raise ConfigError("server", "takes one configuration file, followed by flags such as --port 6379")
    return groups
