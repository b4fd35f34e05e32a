"""Repairs and checks the small files of a data directory.

| file                                                | if it is corrupt, unreadable or missing                       |
| --------------------------------------------------- | ------------------------------------------------------------- |
| `map`, `manifest`, `identity`, `recovery`           | its second copy is used (`respkv.fileio.checkedfile`)         |
| `shards`, `users`, `archivers`, `owner`, `standby`  | it is rebuilt from other files, or from the peers             |
| `configured-users`                                  | the next start finds no edits of the users, and rewrites it   |
| `forked`, `refounded`                               | it counts as long as it exists; the operator may delete it    |
"""

from __future__ import annotations

from pathlib import Path

from respkv.cluster import map_store
from respkv.fileio import checkedfile
from respkv.fileio.disk import Disk
from respkv.fileio.finding import Finding
from respkv.node.identity import manifest, stamps
from respkv.raft import identity
from respkv.server.auth import digest_file, users_file
from respkv.shard.replica import shard_count


def repair(directory: Path, disk: Disk) -> None:
    """Restores the files that are stored twice in a locked directory, and their second copies. Raises OSError."""
    for path in _stored_twice(directory):
        checkedfile.repair(path, disk)


def remove_corrupt(directory: Path, disk: Disk) -> None:
    """At startup, deletes the corrupt files that the node would not overwrite. Raises OSError."""
    for path in _disposable(directory):
        if path.exists() and checkedfile.read(path, object) is None:
            checkedfile.remove(path, disk)


def check(directory: Path) -> list[Finding]:
    """Reports the corrupt small files of a stopped node."""
    rebuilt = [
        each for path in (directory / shard_count.NAME, *_disposable(directory)) for each in checkedfile.check(path)
    ]
    users = directory / "users"
    if users.exists() and users_file.read_record(users) is None:
        rebuilt.append(Finding(users, 0, "damage", "it is corrupt or cannot be read"))
    findings = [each for path in _stored_twice(directory) for each in checkedfile.check(path)]
    return findings + [each._replace(detail=f"{each.detail}; the node does not need it to start") for each in rebuilt]


def _stored_twice(directory: Path) -> list[Path]:
    return [map_store.path_in(directory), manifest.path_in(directory), directory / "journal" / identity.NAME]


def _disposable(directory: Path) -> list[Path]:
    owners = [path for path in sorted(directory.glob(f"shard-*/{stamps.NAME}")) if not path.parent.suffix]
    return [
        directory / "journal" / "archivers",
        directory / "journal" / "standby",
        directory / digest_file.NAME,
        *owners,
    ]
