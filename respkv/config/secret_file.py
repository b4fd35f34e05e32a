"""Reads `cluster.secret-file`: the cluster secret on one line, and optionally the alternate secret on a second.

The alternate secret is also accepted from peers, so that the secret can be rotated.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from respkv.config.textfile import to_utf8

OPTION: Final = "cluster.secret-file"
FILE_BYTES_MAX: Final = 16 << 10


def read_secrets(file: Path) -> tuple[str, str]:
    """Returns the secret and the alternate secret, which may be empty, without surrounding whitespace.

    Raises ValueError, whose text shows nothing of the file's content.
    """
    try:
        with file.open("rb") as opened:
            data = opened.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise ValueError(f"{file}: {(error.strerror or str(error)).lower()}") from None
    try:
        secrets = [line.strip() for line in to_utf8(data).decode().split("\n") if line.strip()]
    except ValueError:
        raise ValueError(f"{file} is not text: write the output of `openssl rand -hex 32` to it") from None
    if len(data) > FILE_BYTES_MAX or len(secrets) not in {1, 2}:
        raise ValueError(f"{file} must hold the secret on one line, and at most an alternate secret on a second")
    return secrets[0], secrets[1] if len(secrets) == 2 else ""
