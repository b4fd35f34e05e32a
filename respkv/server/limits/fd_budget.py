"""The file descriptor budget: how many the process may open, how many the node needs, and how many remain for clients.

A node that cannot open its next file must stop, whereas a rejected client can reconnect. Files and connections to other
nodes therefore have priority, and clients get the remainder (`respkv.server.limits.maxclients`). `FdReserveDisk` keeps
a few descriptors in reserve for demand that the budget does not predict.

| connections                                 | limit                                                               |
| ------------------------------------------- | ------------------------------------------------------------------- |
| clients of the TCP ports and Unix socket    | `clients_max`, and `RESERVED_CLIENTS`                               |
| clients of the Sentinel port                | `clients_max`                                                       |
| pending on these ports                      | what their clients leave, and `PENDING_MIN`                         |
| pending on the peer port                    | `pending_max`                                                       |
| on the metrics port                         | `pending_max`                                                       |
| links, and connections that this node dials | two per node                                                        |
| the dashboard's queries                     | `SAMPLES_MAX` for each node, for up to `QUERIES_IN_FLIGHT` nodes    |
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

from respkv.admin.concurrency import QUERIES_IN_FLIGHT, SAMPLES_MAX
from respkv.config import Config, ConfigError
from respkv.fileio.disk import FILE_MODE, Disk
from respkv.net.listener import ACCEPTS_PER_ITERATION
from respkv.net.pending import CLOSING_MAX, PENDING_MAX, PENDING_MIN, RESERVED_CLIENTS
from respkv.storage.opening import count_files
from respkv.system import platform

DESCRIPTORS_MAX: Final = 1 << 20  # the default ceiling on Linux
SPARES: Final = 32
CLIENTS_MIN: Final = 10
_PROCESS_FDS: Final = 32  # event loop, locks, logs, name lookups, large reads, and the pipes to an export's process
_BURST_FDS: Final = 2 * ACCEPTS_PER_ITERATION  # a plaintext port accepts these before it has closed the first again
_PENDING_FDS: Final = PENDING_MIN + CLOSING_MAX
_SHARD_FDS: Final = 6  # per shard: its lock, the next data file, and merge, hint and snapshot files in progress
_EXTRA_SEGMENTS: Final = 4  # journal segments beyond those retained
_Opened = TypeVar("_Opened")
_TOO_MANY_CLIENTS: Final = "The operating system is not able to handle the specified number of clients, try with"


def allowed() -> int:
    """Raises the process's descriptor limit as far as possible, and returns it."""
    return platform.raise_descriptor_limit(DESCRIPTORS_MAX)


def _needed(config: Config, data_files: int, nodes: int = 0) -> tuple[int, int]:
    """Returns the numbers of descriptors that the node always needs, and that it may need in addition.

    The additional ones are for pending connections beyond `PENDING_MIN`, for bursts on several ports at once, and for
    Raft snapshots, which keep every Bitcask data file and its hint file open. `nodes` is the size of the cluster; 0
    takes it from the configuration.
    """
    nodes = nodes or len(config.cluster.nodes)
    has_peer_port = nodes > 1 or bool(config.cluster.secret)
    secure = {config.tls_port, config.tls_cluster_port} - {0}
    plain = {config.port, config.cluster_port} - secure - {0}
    (secure if config.tls_port else plain).update({config.sentinel_port, config.shared_port} - {0})
    sockets = ACCEPTS_PER_ITERATION * len(plain) + len(secure) + has_peer_port
    listeners = sockets * (len(config.bind_addresses) + len(config.loopback_addresses))
    pending = _PENDING_FDS * (1 + bool(config.sentinel_port) + has_peer_port) + RESERVED_CLIENTS
    dashboard = SAMPLES_MAX * min(nodes, QUERIES_IN_FLIGHT)
    metrics = len(config.bind_addresses) + PENDING_MIN + dashboard if config.metrics_port else 0
    journal = config.journal_keep_bytes // config.journal_segment_bytes + _EXTRA_SEGMENTS
    files = journal + _SHARD_FDS * config.cluster.shards + data_files
    always = _PROCESS_FDS + SPARES + listeners + _BURST_FDS + pending + metrics + 2 * nodes + files
    more_pending = (PENDING_MAX - PENDING_MIN) * (has_peer_port + bool(config.metrics_port))
    more_bursts = _BURST_FDS * max(0, len(plain) - 1)
    return always, more_pending + more_bursts + (2 * data_files if nodes > 1 else 0)


def _available_to_clients(config: Config, data_files: int, nodes: int = 0) -> int:
    """Returns the most descriptors available to clients. With many files this is below `CLIENTS_MIN`, or negative."""
    return allowed() - _needed(config, data_files, nodes)[0]


def clients_max(config: Config, data_files: int, nodes: int = 0) -> int:
    """Returns the connection limit when the storage engines have `data_files` data files open.

    It is at least `CLIENTS_MIN`. It applies separately to the ordinary client ports and to the Sentinel port, which
    therefore get half each.
    """
    left = _available_to_clients(config, data_files, nodes)
    left -= min(_needed(config, data_files, nodes)[1], left // 2)
    return max(CLIENTS_MIN, left // 2 if config.sentinel_port else left)


def pending_max(config: Config, data_files: int, nodes: int = 0) -> int:
    """Returns the limit on the pending connections of the peer port, and on the connections of the metrics port.

    If `clients_max` leaves only a part of the additional descriptors, the limit shrinks in proportion.
    """
    additional = _needed(config, data_files, nodes)[1]
    reserved = min(additional, max(0, _available_to_clients(config, data_files, nodes)) // 2)
    return PENDING_MIN + (PENDING_MAX - PENDING_MIN) * reserved // max(1, additional)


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

    def create(self, path: Path, size_bytes: int = 0, mode: int = FILE_MODE) -> int:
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
