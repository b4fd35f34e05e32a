"""Keeps a node from serving an empty database beside Redis's RDB and append-only files, which it does not load.

A node that holds keys ignores such files: they have been imported, or are an export.
"""

from __future__ import annotations

import os
from collections.abc import Collection
from pathlib import Path
from typing import TYPE_CHECKING, Final

from respkv.node.identity.manifest import WrongDirectory
from respkv.reporting.suggestions import suggest

if TYPE_CHECKING:
    from respkv.shard.replica.replica import Replica

_LOGS: Final = ("*/*.aof.manifest", "*.aof.manifest", "*.aof")
_SNAPSHOTS: Final = ("*.rdb", "*.rdb.gz")


def describe(directory: Path) -> str | None:
    """Returns the error for an empty database in `directory`, or None if Redis has no files there."""
    if not (found := _find(directory)):
        return None
    return (
        f"holds Redis's data ({', '.join(path.name for path in found)}), which respkv does not load at startup. Start"
        f" it with another directory, and run {suggest('import', found[0])}. If you do not need that data, move it away"
    )


def refuse_if_empty(directory: Path, replicas: Collection[Replica]) -> None:
    """Raises WrongDirectory if a starting node's `replicas` are known to have no keys, and Redis's files are there."""
    if replicas and all(replica.is_empty for replica in replicas) and (problem := describe(directory)):
        raise WrongDirectory(f"{directory} has no keys of its own, and {problem}.")


def _find(directory: Path) -> list[Path]:
    """Returns the append-only logs, which Redis prefers when it starts, and then the RDB files."""
    found = [path for pattern in (*_LOGS, *_SNAPSHOTS) for path in sorted(directory.glob(pattern))]
    found = [path for path in found if not path.name.startswith("temp-") and not path.match("*.aof.[0-9]*")]
    return [path.parent if path.parent != directory else path for path in found if os.path.isfile(path)]  # noqa: PTH113 - never raises
