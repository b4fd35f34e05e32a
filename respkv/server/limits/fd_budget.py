"""The file descriptor budget: how many the process may open, how many the node needs, and how many remain for clients.

A node that cannot open its next file must stop, whereas a rejected client can reconnect. Files and connections to other
nodes therefore have priority, and clients get the remainder (`respkv.server.limits.maxclients`). `FdReserveDisk` keeps
a few descriptors in reserve for demand that the budget does not predict.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

from respkv.config import Config, ConfigError
from respkv.fileio.disk import Disk
from respkv.net.listener import ACCEPTS_PER_ITERATION
from respkv.peers.peers import HANDSHAKES_MAX
from respkv.storage.opening import count_files
from respkv.system import platform

DESCRIPTORS_MAX: Final = 1 << 20  # the default ceiling on Linux
SPARES: Final = 32
CLIENTS_MIN: Final = 10
_PROCESS_FDS: Final = 64  # event loop, locks, pipes, logs, metrics connections, large reads
_SHARD_FDS: Final = 6  # per shard: its lock, the next data file, and merge, hint and snapshot files in progress
_EXTRA_SEGMENTS: Final = 4  # journal segments beyond those retained
_Opened = TypeVar("_Opened")
_TOO_MANY_CLIENTS: Final = "The operating system is not able to handle the specified number of clients, try with"


def allowed() -> int:
    """Raises the process's descriptor limit as far as possible, and returns it."""
    return platform.raise_descriptor_limit(DESCRIPTORS_MAX)


def _needed(config: Config, data_files: int, nodes: int = 0) -> tuple[int, int]:
    """Returns the numbers of descriptors that the node always needs, and that it may need in addition.

    The additional ones are for connections from other nodes that have not authenticated yet, and for Raft snapshots,
    which keep every Bitcask data file and its hint file open. `nodes` is the size of the cluster; 0 takes it from the
    configuration.
    """
    nodes = nodes or len(config.cluster.nodes)
    ports = len({config.port, config.cluster_port, config.tls_port, config.tls_cluster_port} - {0}) + (nodes > 1)
    renewed = (config.tls_port > 0) + (config.tls_cluster_port > 0)  # open twice during a reload
    for _ in filter(None, (config.sentinel_port, config.shared_port)):
        ports, renewed = ports + 1, renewed + (config.tls_port > 0)
    listeners = ACCEPTS_PER_ITERATION * (ports + renewed) * (len(config.bind_addresses) + config.keeps_loopback)
    journal = config.journal_keep_bytes // config.journal_segment_bytes + _EXTRA_SEGMENTS
    files = journal + _SHARD_FDS * config.cluster.shards + data_files
    return _PROCESS_FDS + SPARES + listeners + nodes + files, (HANDSHAKES_MAX + 2 * data_files if nodes > 1 else 0)


def _available_to_clients(config: Config, data_files: int, nodes: int = 0) -> int:
    """Returns the most descriptors available to clients. With many files this is below `CLIENTS_MIN`, or negative."""
    return allowed() - _needed(config, data_files, nodes)[0]


def clients_max(config: Config, data_files: int, nodes: int = 0) -> int:
    """Returns the connection limit when the storage engines have `data_files` data files open.

    It is at least `CLIENTS_MIN`, so that operators can connect. It applies separately to the ordinary client ports and
    to the Sentinel port, which therefore get half each.
    """
    left = _available_to_clients(config, data_files, nodes)
    left -= min(_needed(config, data_files, nodes)[1], left // 2)
    return max(CLIENTS_MIN, left // 2 if config.sentinel_port else left)


def has_capacity(config: Config, data_files: int, nodes: int = 0) -> bool:
    """Returns whether `data_files` open data files leave enough descriptors for `CLIENTS_MIN` clients."""
    return _available_to_clients(config, data_files, nodes) >= CLIENTS_MIN


def check(config: Config) -> None:
    """Checks the descriptor limit before the node starts, and raises ConfigError if it is too low.

    A node with existing data may start with up to `SPARES` descriptors too few. It may have reached that state before
    it stopped, and its data must stay readable.
    """
    data_files = count_data_files(config.dir)
    missing = CLIENTS_MIN - _available_to_clients(config, data_files)
    if missing > (SPARES if data_files else 0):
        now = allowed()
        reason = f"{now} is not enough for the server to start, increase it to at least {now + missing}"
        raise ConfigError("ulimit -n", reason)


def count_data_files(directory: Path) -> int:
    """Counts the data files in the directory of a node that is not running."""
    return sum(map(count_files, directory.glob("shard-*/")))


def check_maxclients(config: Config, data_files: int, nodes: int = 0) -> None:
    """Raises ConfigError if `maxclients` exceeds the descriptor budget."""
    limit = clients_max(config, data_files, nodes)
    if config.maxclients > limit:
        raise ConfigError("maxclients", f"{_TOO_MANY_CLIENTS} {limit}")


class FdReserveDisk(Disk):
    """A file system wrapper that reserves `SPARES` descriptors, to open files after the process has run out.

    `on_use` is called, from any thread, when a reserved descriptor is used.
    """

    def __init__(self, on_use: Callable[[], object]) -> None:
        self._on_use = on_use
        self._spares: list[int] = []
        self.refill()

    def refill(self) -> int:
        """Refills the reserve as far as possible, and returns the number of descriptors still missing."""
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
                if error.errno != errno.EMFILE or not self._release_spare():
                    raise

    def _release_spare(self) -> bool:
        try:
            os.close(self._spares.pop())
        except IndexError:
            return False
        self._on_use()
        return True
