"""Reads secrets from files, such as those that Docker, Kubernetes and systemd provide.

A secret option NAME has a *file option* NAME-file, which is read when the configuration is loaded. The file of
`cluster.secret-file` holds the cluster secret on one line, and optionally the alternate secret on a second. The
alternate secret is also accepted from peers, so that the secret can be rotated.

No error shows anything of a file's content.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from respkv.config.errors import parsing
from respkv.config.textfile import read_configured, to_utf8
from respkv.config.tree import options
from respkv.config.typed import unquote

OPTION: Final = "cluster.secret-file"
FILE_BYTES_MAX: Final = 16 << 10
_ENTRIES_BYTES_MAX: Final = 16 << 20

FILE_OPTIONS: Final = {name: f"{name}-file" for name, option in options().items() if option.secret and "." not in name}
"""The file option of each secret option outside the `[cluster]` table."""


def read_secrets(file: Path) -> tuple[str, str]:
    """Returns the secret and the alternate secret, which may be empty, without surrounding whitespace.

    Raises ValueError.
    """
    data = _read(file, FILE_BYTES_MAX)
    try:
        secrets = [line.strip() for line in data.decode().split("\n") if line.strip()]
    except ValueError:
        raise ValueError(f"{file} is not text: write the output of `openssl rand -hex 32` to it") from None
    if len(secrets) not in {1, 2}:
        raise ValueError(
            f"{file} must hold the secret on one line, and at most an alternate secret on a second, without comments"
        )
    return secrets[0], secrets[1] if len(secrets) == 2 else ""


def read_password(file: Path) -> str:
    """Returns the only line of `file`. Raises ValueError, also for an empty file, which would mean no password."""
    password = _read(file, FILE_BYTES_MAX).rstrip(b"\r\n")
    if not password.strip():
        raise ValueError(f"{file} is empty: write the password to it")
    if len(password.splitlines()) > 1:
        raise ValueError(f"{file} must hold only the password, on one line and without comments")
    return password.decode(errors="surrogateescape")


def read_entries(file: Path) -> list[str]:
    """Returns the lines of `file` that are not empty or comments. Raises ValueError, also if there are none."""
    data = _read(file, _ENTRIES_BYTES_MAX)
    stripped = (line.strip().decode(errors="surrogateescape") for line in data.splitlines())
    if entries := [line for line in stripped if line and not line.startswith("#")]:
        return entries
    raise ValueError(f"{file} has no entries")


def password_from_environment(variable: str) -> str:
    """Returns the value of `variable`, else the password in the file that `variable`_FILE names, else "".

    Raises ConfigError.
    """
    if password := os.environ.get(variable):
        return password
    file = unquote(os.environ.get(f"{variable}_FILE", ""))
    with parsing(f"{variable}_FILE"):
        return file and read_password(Path(os.path.expanduser(file)))  # noqa: PTH111 - Path.expanduser may raise


def _read(file: Path, bytes_max: int) -> bytes:
    """Returns the content of `file`, converted by `to_utf8`. Raises ValueError."""
    try:
        if len(data := read_configured(file, bytes_max + 1)) <= bytes_max:
            return to_utf8(data)
    except OSError as error:
        raise ValueError(f"{file}: {(error.strerror or str(error)).lower()}") from None
    except ValueError as error:
        raise ValueError(f"{file}: {error}") from None
    raise ValueError(f"{file} is larger than {bytes_max} bytes")
