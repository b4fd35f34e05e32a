"""Finds Redis RDB and AOF files in a new data directory. A node does not load them, so it logs how to import them."""

from __future__ import annotations

import os
import shlex
from pathlib import Path
from typing import Final

import structlog

from respkv.config import Config

log = structlog.get_logger()

_LOGS: Final = ("*/*.aof.manifest", "*.aof.manifest", "*.aof")
_SNAPSHOTS: Final = ("*.rdb", "*.rdb.gz")


def find(directory: Path) -> list[Path]:
    """Returns the append-only logs, which Redis prefers when it starts, and then the RDB files."""
    found = [path for pattern in (*_LOGS, *_SNAPSHOTS) for path in sorted(directory.glob(pattern))]
    found = [path for path in found if not path.name.startswith("temp-") and not path.match("*.aof.[0-9]*")]
    return [path.parent if path.parent != directory else path for path in found if os.path.isfile(path)]  # noqa: PTH113 - never raises


def warn_if_not_loaded(config: Config) -> None:
    """Warns of each RDB or AOF file in a data directory that has no shards yet. Call it before creating the shards."""
    paths = [] if any(config.dir.glob("shard-*/")) else find(config.dir)
    if not paths:
        return
    from respkv.admin.client import Address  # an ordinary start does not load the client

    address = Address.local(config.bind_addresses[0], config.port)
    url = f"rediss://{address}" if config.port == config.tls_port else str(address)
    for path in paths:
        log.warning(
            "redis_data_not_loaded",
            file=str(path),
            remedy=shlex.join(("respkv", "import", str(path.absolute()), "--url", url)),
        )
