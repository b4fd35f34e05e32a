"""Tells the kinds of directory apart, so that no command creates an empty database next to existing data.

| kind              | holds                                                                  | used by          |
| ----------------- | ---------------------------------------------------------------------- | ---------------- |
| data directory    | one node's `journal` and `shard-N` directories                         | `respkv server`  |
| cluster directory | the data directories `node-N`, and with `--processes`, `machine.toml`  | `respkv cluster` |
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

import structlog

from respkv.config import Config, machine
from respkv.node import redis_files
from respkv.node.identity import stamps
from respkv.node.identity.manifest import WrongDirectory
from respkv.reporting.suggestions import suggest
from respkv.storage import opening

log = structlog.get_logger()

_PART: Final = re.compile(r"journal|shard-[0-9]+")


def is_data_directory(directory: Path) -> bool:
    return any(_PART.fullmatch(path.name) for pattern in ("journal/", "shard-*/") for path in directory.glob(pattern))


def nodes_in(directory: Path) -> list[Path]:
    """Returns the data directories in a cluster directory, ordered by number."""
    found = [path for path in directory.glob("node-*/") if path.name[5:].isdecimal() and is_data_directory(path)]
    return sorted(found, key=lambda path: int(path.name[5:]))


def describe_part(directory: Path) -> str | None:
    """Returns the error for a directory that is only a part of a data directory, or None if it is not."""
    if is_data_directory(directory):
        return None
    resolved = directory.resolve()
    for path in (resolved, *resolved.parents):
        if _PART.fullmatch(path.name) and (path.parent / "journal" / "lock").exists():
            return f"is a part of the data directory {path.parent}: name that directory instead"
    if (directory / stamps.NAME).is_file() and opening.engine_of(directory) is not None:
        return "holds the files of one shard: name the data directory that has `journal` and all `shard-N`"
    return None


def check_for_node(config: Config) -> None:
    """Raises WrongDirectory if a node with this configuration would start empty and hide the data of others."""
    directory = config.dir
    if config.file is not None and config.file.name == machine.FILE and nodes_in(config.file.parent):
        raise WrongDirectory(
            f"{config.file} configures all processes of a machine."
            f" Run {suggest('cluster', config.file.parent)} instead."
        )
    if problem := describe_part(directory):
        raise WrongDirectory(f"{directory} {problem}. Its data is unchanged.")
    if not is_data_directory(directory) and (problem := redis_files.describe(directory)):
        raise WrongDirectory(f"{directory} {problem}.")
    if nodes_in(directory) and not is_data_directory(directory):
        raise WrongDirectory(f"{directory} holds the nodes of a cluster. Their data is unchanged. {_remedy(directory)}")
    if reason := hidden_nodes_warning(directory):
        log.warning("unsafe_configuration", option="dir", reason=reason)


def hidden_nodes_warning(directory: Path) -> str | None:
    """Returns the warning for a data directory that is also a cluster directory, or None if it is not."""
    if not nodes_in(directory):
        return None
    return f"{directory} also holds the nodes of a cluster, whose data this node does not serve. {_remedy(directory)}"


def _remedy(directory: Path) -> str:
    one_node = suggest("server", "--config", nodes_in(directory)[0] / "respkv.toml")
    return f"Run {suggest('cluster', directory)}, or for one node {one_node}."
