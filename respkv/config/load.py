"""Merges flags, environment, file and defaults into one validated `Config`."""

from __future__ import annotations

import dataclasses
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from respkv.config.environment import variables
from respkv.config.toml import read_toml
from respkv.config.tree import ENVIRONMENT_PREFIX, Cluster, ClusterNode, Config, Option, Remark, options
from respkv.config.typed import did_you_mean, resolve_path, unquote
from respkv.config.values import HOST, NODE_ID, PORT, PORT_OR_ZERO, Parser, directory, lines, path, shown

CLUSTER_PORT_OFFSET: Final = 1_000
PEER_PORT_OFFSET: Final = 10_000
_LOOPBACK: Final = {"0.0.0.0": "127.0.0.1", "::": "::1"}  # noqa: S104 (never bound here)
NODES: Final = "cluster.nodes"
_NODE_KEYS: Final = {"id": NODE_ID, "host": HOST, "port": PORT, "cluster-port": PORT_OR_ZERO, "peer-port": PORT_OR_ZERO}
_NODE_TEXT: Final = re.compile(r"([^=]+)=(\[[^]]+\]|[^:]+):([0-9]+)")


class ConfigError(ValueError):
    """An invalid configuration. `option` is the name as the user wrote it, and `str()` is the whole message."""

    def __init__(self, option: str, reason: str) -> None:
        super().__init__(f"{option}: {reason}")
        self.option = option
        self.reason = reason


def load(
    file: Path | None = None, environ: Mapping[str, str] | None = None, flags: Mapping[str, str] | None = None
) -> Config:
    """Loads the configuration from all sources. Raises ConfigError.

    `flags` maps flag names without leading dashes to text: `{"cluster-port": "8001"}`. `environ` defaults to the
    process's environment. Warnings about values that are valid but probably unintended are in `Config.remarks`.
    """
    remarks: list[Remark] = []
    values: dict[str, Any] = {}
    if file is not None:
        values.update(_from_file(file, remarks))
    values.update(_from_environment(os.environ if environ is None else environ, remarks))
    values.update(_from_flags(flags or {}, remarks))
    return dataclasses.replace(_resolve(values), file=file, remarks=tuple(remarks))


def _from_file(file: Path, remarks: list[Remark]) -> dict[str, Any]:
    try:
        tables = read_toml(file)
    except OSError as error:
        raise ConfigError(str(file), (error.strerror or str(error)).lower()) from None
    except ValueError as error:
        raise ConfigError(str(file), str(error)) from None
    cluster = tables.pop("cluster", {})
    if not isinstance(cluster, dict):
        raise ConfigError(f"{file}: cluster", "must be a table, written as [cluster]")
    raw = tables | {f"cluster.{key}": value for key, value in cluster.items()}
    values: dict[str, Any] = {}
    for name, value in raw.items():
        written = f"{file}: {name}"
        if name == NODES:
            values[name] = _nodes_from_tables(written, value)
            continue
        if name not in options():
            raise ConfigError(written, "unknown option" + did_you_mean(name, [*options(), NODES]))
        values[name] = _value(written, options()[name], value, remarks, file.parent)
    return values


def _from_environment(environ: Mapping[str, str], remarks: list[Remark]) -> dict[str, Any]:
    names = {option.variable: name for name, option in options().items()}
    names[ENVIRONMENT_PREFIX + "CLUSTER_NODES"] = NODES
    given, unknown = variables(environ, names)
    if unknown:
        remarks.append(Remark("environment", f"unknown variables are ignored: {', '.join(unknown)}"))
    values = {}
    for variable, text in given.items():
        name = names[variable]
        if unquote(text) or (name != NODES and options()[name].secret):
            values[name] = _from_text(variable, name, text, remarks)
    return values


def _from_flags(flags: Mapping[str, str], remarks: list[Remark]) -> dict[str, Any]:
    names = {option.flag[2:]: name for name, option in options().items()}
    names["cluster-nodes"] = NODES
    values = {}
    for flag, text in flags.items():
        if flag not in names:
            raise ConfigError(f"--{flag}", "unknown option" + did_you_mean(flag, names, "--"))
        values[names[flag]] = _from_text(f"--{flag}", names[flag], text, remarks)
    return values


def _from_text(written: str, name: str, text: str, remarks: list[Remark]) -> Any:
    if name == NODES:
        return _nodes_from_text(written, unquote(text))
    return _value(written, options()[name], text, remarks)


def _value(written: str, option: Option, value: object, remarks: list[Remark], folder: Path = Path()) -> Any:
    """Parses a value of `option`. Unlike CONFIG SET, it tolerates surrounding whitespace and quotes.

    Paths are relative to `folder`.
    """
    if not isinstance(value, str) or option.parse is lines:
        return _parse(written, option.parse, value)
    plain = unquote(value)
    if option.secret:
        if plain != value or any(character.isspace() and character != " " for character in value):
            remarks.append(
                Remark(written, "its surrounding whitespace or quotes, or unusual spaces, are part of the value")
            )
        return _parse(written, option.parse, value)
    if option.parse not in (path, directory):
        return _parse(written, option.parse, plain)
    resolved, remark = _parse(written, lambda text: resolve_path(text, folder), value)
    if remark:
        remarks.append(Remark(written, remark))
    found = _parse(written, option.parse, resolved)
    return None if found is None else folder / found


def _parse(written: str, parse: Parser, value: object) -> Any:
    try:
        return parse(value)
    except ValueError as error:
        raise ConfigError(written, str(error)) from None


def _nodes_from_tables(written: str, tables: object) -> tuple[ClusterNode, ...]:
    if not isinstance(tables, list) or not all(isinstance(table, dict) for table in tables):
        raise ConfigError(written, "must be written as [[cluster.nodes]] tables")
    nodes = []
    for number, table in enumerate(tables, 1):
        location = f"{written} {number}"
        for key in table:
            if key not in _NODE_KEYS:
                raise ConfigError(f"{location}: {key}", "unknown option" + did_you_mean(key, _NODE_KEYS))
        for key in ("id", "host", "port"):
            if key not in table:
                raise ConfigError(f"{location}: {key}", "is required")
        table = {key: unquote(value) if isinstance(value, str) else value for key, value in table.items()}
        found = {
            key.replace("-", "_"): _parse(f"{location}: {key}", parse, table.get(key, 0))
            for key, parse in _NODE_KEYS.items()
        }
        nodes.append(_with_ports(location, ClusterNode(**found)))
    return tuple(nodes)


def _nodes_from_text(written: str, nodes: str) -> tuple[ClusterNode, ...]:
    """Parses `n1=10.0.0.1:6379,n2=10.0.0.2:6379`. Each node's other ports are derived from its client port."""
    found = []
    for part in filter(None, nodes.split(",")):
        match = _NODE_TEXT.fullmatch(part.strip())
        if not match:
            raise ConfigError(written, f"must be id=host:port,id=host:port,..., not {shown(part)}")
        name = _parse(written, NODE_ID, match[1])
        host = _parse(written, HOST, match[2].strip("[]"))
        found.append(_with_ports(written, ClusterNode(name, host, _parse(written, PORT, match[3]), 0, 0)))
    return tuple(found)


def _with_ports(written: str, node: ClusterNode) -> ClusterNode:
    """Returns the node with each port that is 0 derived from its client port."""
    cluster_port = node.cluster_port or node.port + CLUSTER_PORT_OFFSET
    peer_port = node.peer_port or node.port + PEER_PORT_OFFSET
    for name, port in (("cluster-port", cluster_port), ("peer-port", peer_port)):
        if port > 65535:
            raise ConfigError(written, f"port {node.port} leaves no room for {name} ({port}); set {name}")
    if len({node.port, cluster_port, peer_port}) != 3:
        raise ConfigError(written, f"ports must differ, not {node.port}, {cluster_port} and {peer_port}")
    return dataclasses.replace(node, cluster_port=cluster_port, peer_port=peer_port)


def _resolve(values: dict[str, Any]) -> Config:
    """Builds the `Config` from the given values, and validates the constraints between options.

    An unset value comes from this node's entry in `cluster.nodes` if that has it, otherwise from the default.
    """
    nodes: tuple[ClusterNode, ...] = values.pop(NODES, ())
    known = options()
    own = {known[name].field: value for name, value in values.items() if "." not in name}
    cluster = {known[name].field: value for name, value in values.items() if "." in name}
    node_id = own.get("node", Config.node)
    if nodes:
        _check_nodes(nodes)
        mine = next((node for node in nodes if node.id == node_id), None)
        if mine is None:
            listed = ", ".join(node.id for node in nodes)
            raise ConfigError("node", f"{node_id!r} is not among cluster.nodes ({listed})")
        own.setdefault("bind", mine.host)
    else:
        address = Config(bind=own.get("bind", Config.bind)).bind_addresses[0].removeprefix("-")
        host = _LOOPBACK.get(address, address)
        ports = (own.get("port", Config.port), own.get("cluster_port", 0), own.get("peer_port", 0))
        mine = _with_ports("port", ClusterNode(node_id, host, *ports))
        nodes = (mine,)
    for field in ("port", "cluster_port", "peer_port"):
        own[field] = own.get(field) or getattr(mine, field)
    config = Config(**own, cluster=Cluster(**cluster, nodes=nodes, shards_open="shards" not in cluster))
    _check(config)
    return config


def _check_nodes(nodes: tuple[ClusterNode, ...]) -> None:
    ids: set[str] = set()
    taken: dict[tuple[str, int], str] = {}
    for node in nodes:
        if node.id in ids:
            raise ConfigError(NODES, f"two nodes have the id {node.id!r}")
        ids.add(node.id)
        for port in (node.port, node.cluster_port, node.peer_port):
            other = taken.setdefault((node.host, port), node.id)
            if other != node.id:
                raise ConfigError(NODES, f"{other} and {node.id} both use {node.host}:{port}")


def _check(config: Config) -> None:
    cluster = config.cluster
    if cluster.replicas > len(cluster.nodes):
        raise ConfigError(
            "cluster.replicas",
            f"{cluster.replicas} replicas need at least {cluster.replicas} nodes, not {len(cluster.nodes)}",
        )
    if len(cluster.nodes) > 1 and not cluster.secret:
        raise ConfigError("cluster.secret", "must be set to the same value on every node of a multi-node cluster")
    if config.heartbeat_ms * 2 > config.election_timeout_ms:
        raise ConfigError(
            "heartbeat-ms",
            f"must be at most half of election-timeout-ms ({config.election_timeout_ms}), not {config.heartbeat_ms}",
        )
    ports: dict[int, str] = {}
    for name in ("port", "cluster-port", "peer-port", "metrics-port", "tls-port", "tls-cluster-port"):
        port = getattr(config, name.replace("-", "_"))
        other = ports.setdefault(port, name)
        if port and other != name and name != f"tls-{other}":
            raise ConfigError(name, f"{port} is already the {other}")
