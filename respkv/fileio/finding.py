"""The result type of `respkv check`, which verifies the journal and data files of a stopped node."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

HARMLESS = frozenset(("torn", "hint", "leftover"))


class Finding(NamedTuple):
    """A problem that an offline check found, and its location.

    `kind` is one of the following; only `damage` means data loss.

    - `damage`: corruption; bytes that were durable are missing or wrong.
    - `torn`: a write was in progress when the process ended; the next start truncates it.
    - `hint`: a Bitcask hint file is unusable and will be rebuilt.
    - `leftover`: a file that the next start removes.
    """

    file: Path
    offset: int
    kind: str
    detail: str

    @property
    def is_damage(self) -> bool:
        return self.kind not in HARMLESS
