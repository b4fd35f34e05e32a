"""Keeps passwords that are given to the command line out of the process list and out of error messages.

Every user of a machine can read a process's arguments, but not its environment. The tools therefore take passwords from
environment variables. Passwords in arguments are overwritten after startup, which leaves them visible for a moment.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Final
from urllib.parse import quote

from respkv.config import options
from respkv.system import platform

# Outside the RESPKV_ prefix, which holds the options of a node.
AUTH_VARIABLE: Final = "RESPKVCLI_AUTH"
SOURCE_AUTH_VARIABLE: Final = "RESPKVCLI_SOURCE_AUTH"

_URL_PASSWORD: Final = re.compile(r"(?:[^:@]*://?)?[^:@]*:(.+)@|.*[?&](?:ssl_)?password=(.+)", re.DOTALL)
# Also matches misspelled flags and redis-cli's -a, but no flag that names a file.
_PASSWORD_FLAG: Final = re.compile(r"-a|--.*(pass|secret|auth$).*(?<!-file)")
_MULTI_WORD_SECRETS: Final = ("--user", "--rename-command")  # as in redis-server: --user alice on >password


def with_password(url: str, variable: str = AUTH_VARIABLE) -> str:
    """Returns `url` with the password from the environment `variable`, unless it has its own."""
    password = os.environ.get(variable)
    scheme, _, rest = url.partition("://") if "://" in url else ("redis", "", url)
    login, _, address = rest.rpartition("@")
    user, _, given = login.partition(":")
    return f"{scheme}://{user}:{quote(os.fsencode(password), safe='')}@{address}" if password and not given else url


def with_login_hint(error: str) -> str:
    """Returns a server's error for display, with a remedy if it is about a missing or unexpected password."""
    text = error.removeprefix("ERR ")
    if text.startswith("NOAUTH"):
        return f"{text.rstrip('.')}: set {AUTH_VARIABLE} to the password"
    if "without any password configured" in text:
        return f"this port takes no password: unset {AUTH_VARIABLE}, or if it is a Sentinel port, use the client port"
    return text


def masked(words: Sequence[str], keep: Collection[str] = ()) -> list[str]:
    """Returns `words` with each byte of a password or secret replaced by `*`, except the values of the flags `keep`."""
    secret_flags = {option.flag for option in options().values() if option.secret}
    found, previous = [], ""
    for word in words:
        name, equals, value = word.partition("=")
        flag, prefix, value = (name, name + equals, value) if equals and name.startswith("--") else (previous, "", word)
        if flag in _MULTI_WORD_SECRETS and not prefix and word.startswith("--"):
            flag = ""
        flag = flag.lower()
        if flag not in keep and (flag in secret_flags or _PASSWORD_FLAG.fullmatch(flag)):
            value = _stars(value)
        elif match := _URL_PASSWORD.match(value):
            start, end = match.span(match.lastindex or 0)
            value = value[:start] + _stars(value[start:end]) + value[end:]
        found.append(prefix + value)
        takes_more = flag in _MULTI_WORD_SECRETS and (bool(prefix) or not word.startswith("--"))
        previous = flag if takes_more else "" if prefix else word
    return found


def _stars(text: str) -> str:
    return "*" * len(os.fsencode(text))


def redacted(message: str, words: Sequence[str]) -> str:
    """Returns the error `message` with the passwords masked wherever it quotes one of the command-line `words`."""
    for word, mask in zip(words, masked(words), strict=True):
        if word != mask:
            for shown, hidden in ((word, mask), (repr(word)[1:-1], mask), (str(Path(word)), str(Path(mask)))):
                message = re.sub(rf"(?<![\w-]){re.escape(shown)}(?![\w-])", hidden.replace("\\", r"\\"), message)
    return message


def hide_from_process_list(keep: Collection[str] = ()) -> None:
    """Overwrites the passwords in this process's arguments, except the values of the flags `keep`.

    Does nothing on a system without Linux's /proc.
    """
    platform.rewrite_command_line(lambda words: masked(words, keep))
