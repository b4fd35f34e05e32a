"""`respkv server --check-config`: runs the checks of a start, in their order, without starting.

It locks and writes nothing, so the node may be running. It therefore opens neither the journal nor the storage engines,
whose corruption `respkv check` finds, and forms no link, over which the peers would vet the directory.
"""

from __future__ import annotations

import errno
import os
from pathlib import Path

import structlog
import uvloop

from respkv.cluster.map import ClusterMap
from respkv.cluster.topology import Topology
from respkv.config import Config, ConfigError
from respkv.config.guessable import FOUNDING_REFUSED, may_bootstrap
from respkv.constants.tunables import Tunables
from respkv.fileio.disk import Disk
from respkv.net import handshakes, shared_port
from respkv.net.listener import check_unix_path
from respkv.node import join, layout, node, peer_tls, redis_files, startup
from respkv.node.engines import shard_directories
from respkv.node.identity import manifest
from respkv.node.own_address import with_routed_addresses
from respkv.node.recovery.start import detachment_map
from respkv.peers.connector import needs_listener
from respkv.server.auth import users_file
from respkv.server.auth.access import Access
from respkv.server.auth.digest_file import DigestFile
from respkv.server.limits import fd_budget, maxclients
from respkv.shard.replica.errors import StartError
from respkv.shard.replica.journal_opening import check_segments
from respkv.system import platform
from respkv.system.clock import SYSTEM_CLOCK

log = structlog.get_logger()


def run(config: Config, pid: int | None) -> str | None:
    """Logs what a start would warn of or refuse. Returns what the node would do, or None if it would not start.

    `pid` is the process that runs in the data directory, if any.
    """
    try:
        return uvloop.run(_check(config, pid))
    except (*node.CANNOT_START, OSError) as error:
        node.log_cannot_start(error)
        return None


async def _check(config: Config, pid: int | None) -> str:
    directory, tunables = config.dir.absolute(), Tunables.from_environment()
    if detachment_map(config) is not None:
        await _check_ports(config, pid, has_peers=False)
        return f"detach {directory} from its cluster, and run it as a single node"
    config = await with_routed_addresses(config, tunables.link_lookup_s)
    if startup.must_join(config):
        join.members(config)
        await _check_ports(config, pid, has_peers=True)
        return f"ask to join {config.join} with the empty directory {directory}"
    manifest.refuse_newer_formats(config.dir)
    config = startup.resolve(config)
    await peer_tls.refuse_if_cut_off(config, startup.changed_map(config.dir), tunables)
    stored, found, held = startup.inspect(config, Topology.from_config(config))
    check_segments(config.dir, held)
    _check_permissions(config.dir)
    _check_users(config)
    _warn(config, stored.map, found)
    await _check_ports(config, pid, has_peers=needs_listener(stored.map), cluster=found.cluster)
    may_serve = found.joined or may_bootstrap(config) or stored.map.revision
    if not may_serve and not await peer_tls.has_running_member(config, tunables):
        raise StartError(FOUNDING_REFUSED)
    return f"start with {'the data in' if layout.is_data_directory(directory) else 'no data, in'} {directory}"


def _check_permissions(directory: Path) -> None:
    """Raises the PermissionError with which opening the journal or a storage engine would fail."""
    for part in filter(Path.exists, (directory / "journal", *shard_directories(directory))):
        for path in (part, *part.rglob("*")):
            mode = os.R_OK | os.W_OK if path.is_dir() or path.name == "lock" else os.R_OK
            if not os.access(path, mode) and path.exists():  # the running node may have deleted it
                raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), str(path))


def _check_users(config: Config) -> None:
    access = Access.without_clients(config, SYSTEM_CLOCK)
    configured = access.configured
    access.begin_edits(DigestFile(config.dir, Disk(), configured.file_option).compare(configured.parts))
    if (record := users_file.read_record(config.dir / "users")) is not None:
        access.take(record)
    if reason := access.warning():
        is_unknown = record is None and layout.is_data_directory(config.dir)  # only shard 0 has the stored users
        log.warning("no_password", reason=f"unless ACL SETUSER has set one, {reason}" if is_unknown else reason)


def _warn(config: Config, cluster_map: ClusterMap, found: manifest.Manifest) -> None:
    if found.node != config.node:
        owner = manifest.wrong_owner(config.dir, found.node, config.node)
        log.warning("config_remark", option="dir", reason=f"{owner}: it starts only if all nodes have this copy")
    if problem := redis_files.describe(config.dir):
        log.warning("config_remark", option="dir", reason=f"a node without keys cannot start: {config.dir} {problem}")
    startup.warn_about_cluster(config, cluster_map.topology)
    data_files, nodes = fd_budget.count_data_files(config.dir), len(cluster_map.topology.nodes)
    maxclients.warn_if_reduced(config.maxclients, fd_budget.clients_max(config, data_files, nodes))


async def _check_ports(config: Config, pid: int | None, *, has_peers: bool, cluster: str = "") -> None:
    """Binds the addresses, and each port that the process `pid` will not free. `cluster` is the cluster's random id."""
    ports = {
        "metrics-port": config.metrics_port,
        "peer-port": config.peer_port if has_peers else 0,
        "port": config.port,
        "tls-port": config.tls_port,
        "cluster-port": config.cluster_port,
        "tls-cluster-port": config.tls_cluster_port,
        "sentinel-port": config.sentinel_port,
    }
    for option, port in ports.items():
        if port and not (pid and platform.may_listen_on(pid, port)):
            try:
                await _try_port(config, option, port)
            except ConfigError:
                if pid is None and platform.has_listener(port):  # with a mistyped `dir`, the node itself has the port
                    reason = f"no node runs in {config.dir.absolute()}; if this node is running, correct dir"
                    log.warning("config_remark", option="dir", reason=reason)
                raise
    hosts = await _try_port(config, "bind", 0)
    if config.unixsocket is not None:
        check_unix_path(config.unixsocket)
    if config.shared_port and cluster:
        shared_port.check_listeners(hosts, config.shared_port, cluster)


async def _try_port(config: Config, option: str, port: int) -> list[str]:
    """Returns the IP addresses at which `port` was free. Raises ConfigError."""
    sockets = await handshakes.bind(config.bind_addresses, port, 1, option=option)
    hosts = [sock.getsockname()[0] for sock in sockets]
    for sock in sockets:
        sock.close()
    return hosts
