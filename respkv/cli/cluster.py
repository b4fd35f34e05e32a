"""`respkv cluster`: generates the configuration files of a local cluster and runs it.

Each node's file, DIR/node-i/respkv.toml, is written once; only `respkv.cli.saved_access` modifies it. It contains the
cluster secret, so only its owner may read it. To add a node to the cluster, the operator creates another such file with
the `join` option; that node is then run with the others.

`respkv.cli.machine` handles `--processes`, and the directories that it has created.
"""

from __future__ import annotations

import dataclasses
import os
import secrets
from collections.abc import Container, Iterable, Mapping
from pathlib import Path
from typing import Final

import tomlkit

from respkv.cli import machine, saved_access
from respkv.cli.cluster_files import (
    HOST_DEFAULT,
    PORT_DEFAULT,
    REPLICAS_DEFAULT,
    ClusterFlags,
    check_directory,
    checked_host,
    ignored_engine,
    node_files,
    rejects_remote_clients,
    within,
    write,
)
from respkv.cli.output import print_error, suggest_node
from respkv.cli.supervisor import (
    Supervisor,
    describe_cluster,
    ignored_variables,
    newest_changed_map,
    node_environment,
    say,
)
from respkv.cluster.map import ClusterMap
from respkv.config import Cluster, ClusterNode, Config, ConfigError, load, options
from respkv.config.machine import FILE as MACHINE_FILE
from respkv.config.toml import decoded
from respkv.constants.tunables import DEFAULT_TUNABLES, Tunables
from respkv.node.engines import require_installed
from respkv.text.printable import printable

NODES_DEFAULT: Final = 3
_TLS_PORTS: Final = (options()["tls-port"], options()["tls-cluster-port"])


def run(directory: Path, flags: ClusterFlags, tunables: Tunables = DEFAULT_TUNABLES, *, init_only: bool = False) -> int:
    """Creates missing configuration files and runs the nodes until a signal arrives. Returns the exit status.

    With `init_only`, it returns after creating the files, with 1 if existing ones override a flag.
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
        saved_access.check_before_creating(environ)
        founding, engine = _new_cluster(flags), flags.engine or Config.engine
        sentinel_port = _checked_first_port("--sentinel-port", flags.sentinel_port, founding)
    cluster = founding if changed is None else _as_changed(founding, changed)
    metrics_port = _first_metrics_port(flags.metrics_port, existing, cluster, sentinel_port)
    conflicts = _ignored_flags(flags, dataclasses.replace(cluster, shards=founding.shards), sentinel_port)
    conflicts += ignored_engine(flags, existing.values())
    for line in conflicts:
        print_error(line)
    for name, config in founders.items():
        if changed is None and config.cluster != founding:
            raise ConfigError(str(directory / name / "respkv.toml"), "its [cluster] table differs from node-1's")
    removed = () if changed is None else changed.removed
    if founders or not existing:
        ports = {
            "sentinel-port": sentinel_port,
            "metrics-port": _stored_metrics_port(existing) if existing else metrics_port,
        }
        _write_missing(directory, founding, ports, engine, existing, removed)
    _save_access(directory, environ)
    configs = _with_metrics_ports(_load(directory, environ), metrics_port)
    suggest_node(next(iter(configs.values())))
    for warning in dict.fromkeys(warning for config in configs.values() for warning in config.warnings):
        print_error(warning)
    if any(rejects_remote_clients(config) for config in configs.values()):
        print_error(
            "without a password only loopback clients are accepted: set requirepass or users, or "
            'protected-mode = "no", in each respkv.toml'
        )
    if init_only:
        print(printable(f"{directory}: {describe_cluster(cluster)}"))
        return int(bool(conflicts) or flags.metrics_port not in (None, metrics_port))
    if ignored := ignored_variables():
        say(f"ignoring variables that each node's own file sets: {', '.join(ignored)}")
    nodes = {directory / name: config for name, config in configs.items()}
    return Supervisor(nodes, cluster, removed, environ, tunables).run()


def _load(directory: Path, environ: Mapping[str, str]) -> dict[str, Config]:
    return {path.parent.name: load(path, environ) for path in node_files(directory)}


def _save_access(directory: Path, environ: Mapping[str, str]) -> None:
    """Saves the variables that restrict access in each node's file. Raises ConfigError if one would have no effect."""
    for config in _load(directory, environ).values():
        saved_access.refuse_unread_passwords(config)
        for option in _TLS_PORTS:
            if os.environ.get(option.variable, "0") not in ("", "0") and not getattr(config, option.field):
                raise ConfigError(option.variable, f"cannot apply to several nodes; set {option.name} in {config.file}")
    if saved := {name: None for file in node_files(directory) for name in saved_access.save(file, environ)}:
        print_error(f"saved {', '.join(saved)} in each node's respkv.toml")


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
    first_ports: Mapping[str, int],
    engine: str,
    existing: Mapping[str, Config],
    removed: Container[str],
) -> None:
    """Writes the respkv.toml of each initial member of the cluster that has none and has not been removed.

    `first_ports` has node 1's optional ports by option, or 0 for none. Those of the other nodes follow them.
    """
    for index, node in enumerate(founding.nodes):
        path = directory / f"node-{index + 1}" / "respkv.toml"
        if path.parent.name not in existing and node.id not in removed:
            ports = {option: first + index for option, first in first_ports.items() if first}
            settings = _settings_like(next(iter(existing.values())), node) if existing else []
            write(path, _render(node, founding, ports, engine, settings))
            if existing:
                print(printable(f"{path} was missing: recreated from the other nodes' files"))


def _settings_like(other: Config, node: ClusterNode) -> list[str]:
    """Returns the lines with which `node` has the same options as the node `other`, such as its password and TLS."""
    assert other.file is not None
    document = tomlkit.parse(decoded(other.file.read_bytes()))
    shared = [name for name, option in options().items() if not option.own and name != "engine"]
    lines = [saved_access.line_of(document, name) for name in shared if name in document]
    for option in _TLS_PORTS:
        if option.name in document:
            port = getattr(other, option.field)
            lines.append(f"{option.name} = {port and port + node.port - other.port}")
    return lines


def _first_sentinel_port(config: Config) -> int:
    """Derives node 1's Sentinel port from any node's `config`, as the ports are consecutive; 0 if it has none."""
    return config.sentinel_port and config.sentinel_port - config.cluster.nodes.index(config.self_node)


def _index_of(name: str) -> int:
    """Returns i - 1 for the directory `node-i`."""
    return int(name.removeprefix("node-")) - 1


def _stored_metrics_port(existing: Mapping[str, Config]) -> int:
    """Returns node 1's metrics port if the files of all nodes have consecutive ones, otherwise 0."""
    firsts = {config.metrics_port and config.metrics_port - _index_of(name) for name, config in existing.items()}
    return firsts.pop() if len(firsts) == 1 else 0


def _first_metrics_port(
    wanted: int | None, existing: Mapping[str, Config], cluster: Cluster, sentinel_port: int
) -> int:
    """Returns node 1's port from `--metrics-port`, or 0 if there is none or a file disagrees. Raises ConfigError."""
    first = _checked_first_port("--metrics-port", wanted, cluster, sentinel_port)
    for name, config in existing.items():
        if wanted is not None and config.metrics_port not in (0, first and first + _index_of(name)):
            print_error(f"--metrics-port is ignored: {name}/respkv.toml sets metrics-port to {config.metrics_port}")
            return 0
    return first


def _with_metrics_ports(configs: Mapping[str, Config], first: int) -> dict[str, Config]:
    """Gives each node without a metrics port the one that follows from node 1's, `first`, unless that is 0."""
    return {
        name: dataclasses.replace(config, metrics_port=config.metrics_port or (first and first + _index_of(name)))
        for name, config in configs.items()
    }


def _checked_first_port(flag: str, wanted: int | None, cluster: Cluster, sentinel_port: int = 0) -> int:
    """Returns the first of the nodes' consecutive ports that `flag` asks for, or 0 for none. Raises ConfigError."""
    count = len(cluster.nodes)
    first = within(flag, wanted, 0, 0, 65535 - count + 1)
    for index, node in enumerate(cluster.nodes):
        for port in (node.port, node.cluster_port, node.peer_port, sentinel_port and sentinel_port + index):
            if first and first <= port < first + count:
                remedy = f"choose another range, or set {flag.removeprefix('--')} in each node's respkv.toml"
                raise ConfigError(flag, f"node {node.id} already uses port {port}; {remedy}")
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


def _render(node: ClusterNode, cluster: Cluster, ports: Mapping[str, int], engine: str, settings: list[str]) -> str:
    own = {"node": node.id, "dir": tomlkit.item(".").comment("the directory of this file"), **ports}
    if engine != Config.engine:
        own["engine"] = engine
    shared = _table(cluster, ("id", "secret", "alternate_secret", "shards", "replicas"))
    shared["nodes"] = [_table(each, (field.name for field in dataclasses.fields(each))) for each in cluster.nodes]
    return "".join(
        [
            f"# Node {node.id}, written by `respkv cluster`. `respkv example config` explains every key.\n",
            "# Add options above [cluster].\n",
            tomlkit.dumps(own),
            *(f"{line}\n" for line in settings),
            "\n",
            tomlkit.dumps({"cluster": tomlkit.item(shared).comment("the same on every node")}),
        ]
    )


def _table(values: Cluster | ClusterNode, fields: Iterable[str]) -> dict[str, object]:
    return {field.replace("_", "-"): value for field in fields if (value := getattr(values, field)) != ""}
