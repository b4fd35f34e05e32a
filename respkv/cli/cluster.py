"""`respkv cluster`: generates the configuration files of a local cluster and runs it.

Each node's file, DIR/node-i/respkv.toml, is written once and never modified. It contains the cluster secret, so only
its owner may read it. To add a node to the cluster, the operator creates another such file with the `join` option; that
node is then run with the others. `respkv.cli.machine` handles `--processes`, and the directories that it has created.
"""

from __future__ import annotations

import dataclasses
import secrets
import sys
from collections.abc import Container, Mapping
from pathlib import Path
from typing import Final

from respkv.cli import machine
from respkv.cli.cluster_files import (
    HOST_DEFAULT,
    PORT_DEFAULT,
    REPLICAS_DEFAULT,
    ClusterFlags,
    check_directory,
    checked_host,
    node_files,
    rejects_remote_clients,
    report_ignored_engine,
    within,
    write,
)
from respkv.cli.supervisor import (
    Supervisor,
    describe_cluster,
    ignored_variables,
    newest_changed_map,
    node_environment,
    say,
)
from respkv.cluster.map import ClusterMap
from respkv.config import Cluster, ClusterNode, Config, ConfigError, load
from respkv.config.machine import FILE as MACHINE_FILE
from respkv.node.engines import require_installed
from respkv.tunables import DEFAULT_TUNABLES, Tunables

NODES_DEFAULT: Final = 3


def run(directory: Path, flags: ClusterFlags, tunables: Tunables = DEFAULT_TUNABLES, *, init_only: bool = False) -> int:
    """Creates missing configuration files and runs the nodes until a signal arrives. Returns the exit status.

    With `init_only`, it returns after creating the files.
    """
    if flags.engine is not None:
        require_installed("--engine", flags.engine)
    check_directory(directory)
    if flags.processes is not None or (directory / MACHINE_FILE).exists():
        return machine.run(directory, flags, tunables, init_only=init_only)
    for flag, value in (("--shared-port", flags.shared_port), ("--host", flags.host), ("--join", flags.join)):
        if value is not None:
            raise ConfigError(flag, "requires --processes")
    environ = node_environment()
    existing = _load(directory, environ)
    changed = newest_changed_map(existing.values())
    founders = {name: config for name, config in existing.items() if config.is_listed or not config.join}
    if existing:
        first = next(iter((founders or existing).values()))
        founding, sentinel_port, engine = first.cluster, _first_sentinel_port(first), first.engine
    else:
        founding, engine = _new_cluster(flags), flags.engine or Config.engine
        sentinel_port = _checked_sentinel_port(flags.sentinel_port, founding)
    cluster = founding if changed is None else _as_changed(founding, changed)
    for line in _ignored_flags(flags, dataclasses.replace(cluster, shards=founding.shards), sentinel_port):
        print(f"respkv: {line}", file=sys.stderr)
    report_ignored_engine(flags, existing.values())
    for name, config in founders.items():
        if changed is None and config.cluster != founding:
            raise ConfigError(str(directory / name / "respkv.toml"), "its [cluster] table differs from node-1's")
    removed = () if changed is None else changed.removed
    if founders or not existing:
        _write_missing(directory, founding, sentinel_port, engine, existing, removed)
    configs = _load(directory, environ)
    for warning in dict.fromkeys(warning for config in configs.values() for warning in config.warnings):
        print(f"respkv: {warning}", file=sys.stderr)
    if any(rejects_remote_clients(config) for config in configs.values()):
        print(
            "respkv: without a password only loopback clients are accepted: set requirepass or users, or "
            'protected-mode = "no", in each respkv.toml',
            file=sys.stderr,
        )
    if init_only:
        print(f"{directory}: {describe_cluster(cluster)}")
        return 0
    if ignored := ignored_variables():
        say(f"ignoring variables that each node's own file sets: {', '.join(ignored)}")
    nodes = {directory / name: config for name, config in configs.items()}
    return Supervisor(nodes, cluster, removed, environ, tunables).run()


def _load(directory: Path, environ: Mapping[str, str]) -> dict[str, Config]:
    return {path.parent.name: load(path, environ) for path in node_files(directory)}


def _as_changed(founding: Cluster, cluster_map: ClusterMap) -> Cluster:
    """Returns `founding`, the initial `[cluster]` settings, updated to the current members in `cluster_map`."""
    topology = cluster_map.topology
    placement = [replicas for replicas in cluster_map.placement if replicas]  # a removed shard has none
    return dataclasses.replace(
        founding,
        id=topology.cluster_id,
        shards=len(placement),
        replicas=min(map(len, placement)),
        nodes=tuple(
            ClusterNode(each.id, each.host, each.port, each.cluster_port, each.peer_port) for each in topology.nodes
        ),
    )


def _write_missing(
    directory: Path,
    founding: Cluster,
    sentinel_port: int,
    engine: str,
    existing: Mapping[str, Config],
    removed: Container[str],
) -> None:
    """Writes the respkv.toml of each initial member of the cluster that has none and has not been removed."""
    for index, node in enumerate(founding.nodes):
        path = directory / f"node-{index + 1}" / "respkv.toml"
        if path.parent.name not in existing and node.id not in removed:
            write(path, _render(node, founding, sentinel_port + index if sentinel_port else 0, engine))
            if existing:
                print(f"{path} was missing: recreated from the other nodes' files")


def _first_sentinel_port(config: Config) -> int:
    """Derives node 1's Sentinel port from any node's `config`, as the ports are consecutive; 0 if it has none."""
    return config.sentinel_port and config.sentinel_port - config.cluster.nodes.index(config.self_node)


def _checked_sentinel_port(wanted: int | None, cluster: Cluster) -> int:
    """Returns the Sentinel port of node 1 of a new cluster, or 0 for none. Raises ConfigError."""
    count = len(cluster.nodes)
    first = within("--sentinel-port", wanted, 0, 0, 65535 - count + 1)
    for node in cluster.nodes:
        for port in (node.port, node.cluster_port, node.peer_port):
            if first and first <= port < first + count:
                raise ConfigError("--sentinel-port", f"node {node.id} already uses port {port}; choose another range")
    return first


def _ignored_flags(flags: ClusterFlags, cluster: Cluster, sentinel_port: int) -> list[str]:
    """Returns a message for each flag that conflicts with the existing files, which take precedence."""
    nodes = cluster.nodes
    hosts = [node.host for node in nodes]
    known = {
        "--nodes": (flags.nodes, len(nodes)),
        "--shards": (flags.shards, cluster.shards),
        "--replicas": (flags.replicas, cluster.replicas),
        "--port": (flags.port, nodes[0].port),
        "--hosts": (None if flags.hosts is None else _hosts(flags.hosts, len(nodes)), hosts),
        "--sentinel-port": (flags.sentinel_port, sentinel_port),
    }
    return [
        f"{flag} is ignored: this directory holds a cluster with {_listed(actual)}, not {_listed(asked)}"
        for flag, (asked, actual) in known.items()
        if asked is not None and asked != actual
    ]


def _listed(value: object) -> str:
    return ",".join(value) if isinstance(value, list) else str(value)


def _new_cluster(flags: ClusterFlags) -> Cluster:
    """Builds the cluster that the flags describe, with a random id and secret. Raises ConfigError."""
    count = within("--nodes", flags.nodes, NODES_DEFAULT, 1, 100)
    shards = within("--shards", flags.shards, Cluster.shards, 1, 100)
    replicas = within("--replicas", flags.replicas, min(REPLICAS_DEFAULT, count), 1, 15)
    port = within("--port", flags.port, PORT_DEFAULT, 1, 55535 - count + 1)
    if replicas > count:
        raise ConfigError("--replicas", f"{replicas} replicas need at least {replicas} nodes, not {count}")
    hosts = _hosts(HOST_DEFAULT if flags.hosts is None else flags.hosts, count)
    nodes = tuple(
        ClusterNode(f"n{i + 1}", hosts[i], port + i, port + i + 1_000, port + i + 10_000) for i in range(count)
    )
    return Cluster(id=secrets.token_hex(8), secret=secrets.token_hex(32), shards=shards, replicas=replicas, nodes=nodes)


def _hosts(hosts: str, count: int) -> list[str]:
    found = [host.strip() for host in hosts.split(",") if host.strip()]
    if len(found) == 1:
        found *= count
    if len(found) != count:
        raise ConfigError("--hosts", f"must be one address or one for each of the {count} nodes, not {hosts!r}")
    return [checked_host("--hosts", host) for host in found]


def _render(node: ClusterNode, cluster: Cluster, sentinel_port: int, engine: str) -> str:
    lines = [
        f"# Node {node.id}, written by `respkv cluster`. `respkv example config` explains every key.",
        f'node = "{node.id}"',
        'dir = "."  # the directory of this file',
        *([f"sentinel-port = {sentinel_port}"] if sentinel_port else []),
        *([f'engine = "{engine}"'] if engine != Config.engine else []),
        "",
        "[cluster]  # the same on every node",
        f'id = "{cluster.id}"',
        f'secret = "{cluster.secret}"',
        f"shards = {cluster.shards}",
        f"replicas = {cluster.replicas}",
    ]
    for other in cluster.nodes:
        lines += ["", "[[cluster.nodes]]"]
        for field in dataclasses.fields(other):
            value = getattr(other, field.name)
            key = field.name.replace("_", "-")
            if value != "":  # earlier versions reject keys that they do not know
                lines.append(f'{key} = "{value}"' if isinstance(value, str) else f"{key} = {value}")
    return "\n".join(lines) + "\n"
