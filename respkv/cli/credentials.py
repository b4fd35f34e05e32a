"""Keeps passwords that are given to the command line out of the process list and out of error messages.

Every user of a machine can read a process's arguments, but not its environment. The tools therefore take passwords from
environment variables, or from files that these name. Passwords in arguments are overwritten after startup, which leaves
them visible for a moment.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Final
from urllib.parse import quote

from respkv.config import options
from respkv.config.secret_file import password_from_environment
from respkv.config.typed import unquote
from respkv.replies.errors import KnownError
from respkv.system import platform

# Outside the RESPKV_ prefix, which holds the options of a node.
AUTH_VARIABLE: Final = "RESPKVCLI_AUTH"
SOURCE_AUTH_VARIABLE: Final = "RESPKVCLI_SOURCE_AUTH"

# A password may hold any character, so a login's is masked up to the last @, and a query's up to the end.
_LOGIN_PASSWORD: Final = re.compile(r"(?:[^:@]*://?)?[^:]*:(.+)@", re.DOTALL)
_QUERY_PASSWORD: Final = re.compile(r"[?&](?:ssl_)?password=")
# Also matches misspelled flags and redis-cli's -a, but no flag that names a file.
_PASSWORD_FLAG: Final = re.compile(r"-a|-.*(pass|secret|auth$).*(?<!-file)")
# A flag and the character that joins it to a value. One word may hold a flag and its value, or a whole command line.
_FLAG: Final = re.compile(r"(?<![^\s\"'])(-[\w.-]+)(\W?)")


def with_password(url: str, variable: str = AUTH_VARIABLE) -> str:
    """Returns `url` with the password from `variable` or `variable`_FILE, unless it has its own. Raises ConfigError."""
    password = password_from_environment(variable)
    scheme, _, rest = url.partition("://") if "://" in url else ("redis", "", url)
    login, _, address = rest.rpartition("@")
    user, _, given = login.partition(":")
    return f"{scheme}://{user}:{quote(os.fsencode(password), safe='')}@{address}" if password and not given else url


def with_login_hint(error: str) -> str:
    """Returns a server's error for display, with a remedy if it is about a missing or unexpected password."""
    text = error.removeprefix("ERR ")
    if text.startswith("NOAUTH"):
        return f"{text.rstrip('.')}: set {AUTH_VARIABLE} to the password"
    if KnownError.of(error) is KnownError.NO_PASSWORD:
        return f"this port takes no password: unset {AUTH_VARIABLE}, or if it is a Sentinel port, use the client port"
    return text


def masked(words: Sequence[str], keep: Collection[str] = ()) -> list[str]:
    """Returns `words` with each byte of a password or secret replaced by `*`, except the values of the flags `keep`."""
    secret_flags = {option.flag for option in options().values() if option.secret}

    def is_secret(flag: str) -> bool:
        return flag not in keep and (flag in secret_flags or bool(_PASSWORD_FLAG.fullmatch(flag)))

    names_options = ("config", "set") in pairwise(words)  # `respkv config set requirepass PASSWORD`
    found, flag, has_value = [], "", False
    for word in words:
        # A secret option takes all words up to the next flag: `--user alice on >password`, or an unquoted password.
        is_value = flag in secret_flags and not word.startswith("--")
        if is_secret(flag) and (is_value or not has_value):
            found.append(_stars(word))
            has_value = True
            continue
        if names_options and (option := f"--{word.lower()}") in secret_flags:
            found.append(word)
            flag, has_value = option, False
            continue
        flags = list(_FLAG.finditer(word))
        match = next((each for each in flags if is_secret(each[1].lower())), flags[0] if flags else None)
        flag, has_value = (match[1].lower(), bool(match[2])) if match else ("", False)
        if match and is_secret(flag):
            found.append(word[: match.end()] + _stars(word[match.end() :]))
        else:
            start = match.end() if match and not match.start() else 0
            found.append(word[:start] + _without_url_password(word[start:]))
    return found


def _without_url_password(value: str) -> str:
    login, query = _LOGIN_PASSWORD.match(value), _QUERY_PASSWORD.search(value)
    in_login = range(*login.span(1)) if login else ()
    in_query = range(query.end(), len(value)) if query else ()
    return "".join(_stars(each) if at in in_login or at in in_query else each for at, each in enumerate(value))


def _stars(text: str) -> str:
    return "*" * len(os.fsencode(text))


def redacted(message: str, words: Sequence[str]) -> str:
    """Returns the error `message` with the passwords masked wherever it quotes one of the command-line `words`."""
    for word, mask in zip(words, masked(words), strict=True):
        if word != mask and unquote(word):
            forms = ((word, mask), (repr(word)[1:-1], mask), (str(Path(unquote(word))), str(Path(unquote(mask)))))
            for shown, hidden in forms:
                message = re.sub(rf"(?<![\w-]){re.escape(shown)}(?![\w-])", hidden.replace("\\", r"\\"), message)
    return message


def hide_from_process_list(keep: Collection[str] = ()) -> None:
    """Overwrites the passwords in this process's arguments, except the values of the flags `keep`.

    Does nothing on a system without Linux's /proc.
    """
    platform.rewrite_command_line(lambda words: masked(words, keep))
