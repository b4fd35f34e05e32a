"""Open files: how many the system allows this process, how many of them the node needs, and what is left for clients.

A node that cannot open its next file must end; a client that finds no place can come again. So files and other nodes
come first: clients get what they leave (`respkv.server.limits.maxclients`), and a few descriptors are held back all the
time (`SparingDisk`), for what no count can foresee.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

from respkv.cluster.peers import HANDSHAKES_MAX
from respkv.config import Config, ConfigError
from respkv.fileio.disk import Disk
from respkv.net.listener import ACCEPTS_PER_ITERATION
from respkv.system import platform

DESCRIPTORS_MAX: Final = 1 << 20  # what Linux allows unless told otherwise
SPARES: Final = 32
CLIENTS_MIN: Final = 10
_PROCESS: Final = 64  # the loop, locks, pipes, logs, the metrics' clients, long reads
_SHARD: Final = 6  # its lock, the next data file, and what is merged, hinted or received meanwhile
_SEGMENTS: Final = 4  # of the journal, beside those whose content is to be kept
_Opened = TypeVar("_Opened")
_TOO_MANY_CLIENTS: Final = "The operating system is not able to handle the specified number of clients, try with"


def allowed() -> int:
    """How many descriptors the process may have, once its limit is raised as far as it goes."""
    return platform.raise_descriptor_limit(DESCRIPTORS_MAX)


def _needed(config: Config, data_files: int) -> tuple[int, int]:
    """What the node cannot do without, and what it may come to need besides: for strangers at the peer port, and for
    snapshots, which have each data file and its hint open."""
    nodes = len(config.cluster.nodes)
    ports = len({config.port, config.cluster_port, config.tls_port, config.tls_cluster_port} - {0}) + (nodes > 1)
    renewed = (config.tls_port > 0) + (config.tls_cluster_port > 0) + config.tls_cluster  # there twice for a moment
    listeners = ACCEPTS_PER_ITERATION * (ports + renewed) * len(config.bind_addresses)
    journal = config.journal_keep_bytes // config.journal_segment_bytes + _SEGMENTS
    files = journal + _SHARD * config.cluster.shards + data_files
    return _PROCESS + SPARES + listeners + nodes + files, (HANDSHAKES_MAX + 2 * data_files if nodes > 1 else 0)


def _left(config: Config, data_files: int) -> int:
    """What is left for clients at the most; less than `CLIENTS_MIN`, even below 0, where files need too many."""
    return allowed() - _needed(config, data_files)[0]


def clients_max(config: Config, data_files: int) -> int:
    """How many clients there is room for beside `data_files`. A few always are let in, to help where files need all."""
    left = _left(config, data_files)
    return max(CLIENTS_MIN, left - min(_needed(config, data_files)[1], left // 2))


def has_room(config: Config, data_files: int) -> bool:
    """Whether there may be more data files than `data_files`."""
    return _left(config, data_files) >= CLIENTS_MIN


def check(config: Config) -> None:
    """Raises ConfigError if the node, which does not run yet, cannot work with so few. One that has data may lack some
    of what it needs to write, as it did when it stopped: then it can be read."""
    data_files = count_data_files(config.dir)
    missing = CLIENTS_MIN - _left(config, data_files)
    if missing > (SPARES if data_files else 0):
        now = allowed()
        reason = f"{now} is not enough for the server to start, increase it to at least {now + missing}"
        raise ConfigError("ulimit -n", reason)


def count_data_files(directory: Path) -> int:
    """Those of a node that does not run."""
    return sum(1 for _ in directory.glob("shard-*/*.data"))


def check_maxclients(config: Config, data_files: int) -> None:
    """Raises ConfigError if more clients are to be let in than there is room for."""
    most = clients_max(config, data_files)
    if config.maxclients > most:
        raise ConfigError("maxclients", f"{_TOO_MANY_CLIENTS} {most}")


class SparingDisk(Disk):
    """A disk that can open files although all descriptors are in use, as it holds `SPARES` of them back.

    `on_use` is called, in any thread, when one of them was needed.
    """

    def __init__(self) -> None:
        self.on_use: Callable[[], object] = lambda: None
        self._spares: list[int] = []
        self.refill()

    def refill(self) -> int:
        """Takes as many as there are to have; returns how many are still missing."""
        try:
            while len(self._spares) < SPARES:
                self._spares.append(os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC))
        except OSError:
            pass
        return SPARES - len(self._spares)

    def release(self) -> None:
        while self._spares:
            os.close(self._spares.pop())

    def create(self, path: Path, size_bytes: int = 0, mode: int = 0o644) -> int:
        return self._open(partial(super().create, path, size_bytes, mode))

    def open(self, path: Path) -> int:
        return self._open(partial(super().open, path))

    def sync_dir(self, path: Path) -> None:
        self._open(partial(super().sync_dir, path))

    def _open(self, action: Callable[[], _Opened]) -> _Opened:
        while True:
            try:
                return action()
            except OSError as error:
                if error.errno != errno.EMFILE or not self._give_up_one():
                    raise

    def _give_up_one(self) -> bool:
        try:
            os.close(self._spares.pop())
        except IndexError:
            return False
        self.on_use()
        return True
