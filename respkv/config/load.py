"""Merges flags, environment, file and defaults into one validated `Config`.

A parameter named `written` is an option as the user wrote it (flag, variable, or file and key), for error messages.

A node has three main ports: `port` serves the standalone view, `cluster-port` the cluster view, and `peer-port` the
links.
"""

from __future__ import annotations

import dataclasses
import os
import re
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final

from respkv.config import redis_directives, secret_file, timeouts
from respkv.config.cumulative import CUMULATIVE, combine
from respkv.config.environment import unread_passwords, variables
from respkv.config.errors import ConfigError, parsing
from respkv.config.redis import VALKEY_ZONE
from respkv.config.redis_conf import Directive, Reader, is_redis_conf
from respkv.config.redis_flags import STDIN
from respkv.config.textfile import read_configured
from respkv.config.toml import parse_toml
from respkv.config.tree import ENVIRONMENT_PREFIX, Cluster, ClusterNode, Config, ConfigWarning, Option, options
from respkv.config.typed import did_you_mean, resolve_path, shown_name, size_advice, unquote
from respkv.config.values import (
    HOST,
    NODE_ID,
    PORT,
    PORT_OR_ZERO,
    ZONE,
    NotASize,
    Parser,
    directory,
    lines,
    path,
    shown,
)
from respkv.text.address import IPV6_LOOPBACK, connect_host, is_loopback

CLUSTER_PORT_OFFSET: Final = 1_000
PEER_PORT_OFFSET: Final = 10_000

NODES: Final = "cluster.nodes"
_NODE_KEYS: Final = {
    "id": NODE_ID,
    "host": HOST,
    "port": PORT,
    "cluster-port": PORT_OR_ZERO,
    "peer-port": PORT_OR_ZERO,
    "zone": ZONE,
}
_NODE_TEXT: Final = re.compile(r"([^=]+)=(\[[^]]+\]|[^:]+):([0-9]+)")


def load(
    file: Path | None = None,
    environ: Mapping[str, str] | None = None,
    flags: Mapping[str, str] | None = None,
    content: bytes | None = None,
) -> Config:
    """Loads the configuration from all sources. Raises ConfigError.

    `flags` maps flag names without leading dashes to text: `{"cluster-port": "8001"}`. `environ` defaults to the
    process's environment. Warnings about values that are valid but probably unintended are in `Config.warnings`.
    `content`, if given, is used instead of what `file` holds.
    """
    warnings: list[ConfigWarning] = []
    flags = dict(flags or {})
    includes = flags.pop("include").split("\n") if "include" in flags else []
    files = [] if file is None else [(file, _read(file) if content is None else content)]
    if flags.pop(STDIN, None) is not None:
        files.append((Path("stdin"), _read_stdin()))
    environ = os.environ if environ is None else environ
    values = from_environment(environ, warnings)
    values = combine(values, _from_flags(flags, warnings))
    values = combine(_from_files(files, includes, values, warnings), values)
    values |= _from_file_options(values, warnings)
    unread = (
        () if values.get("requirepass") else unread_passwords(environ, [each.variable for each in options().values()])
    )
    if values.get("port") == 0:
        values |= _tls_only_ports("port", values)
    host = values.get("host", "")
    if (
        is_loopback(host)
        and host not in ("127.0.0.1", "localhost")
        and values.keys().isdisjoint(("bind", "join", NODES))
    ):
        warnings.append(ConfigWarning("host", "clients of 127.0.0.1 are not served; to keep them, add it to bind"))
    return dataclasses.replace(_resolve(values), file=file, warnings=tuple(warnings), unread_passwords=unread)


def _from_file_options(values: Mapping[str, Any], warnings: list[ConfigWarning]) -> dict[str, Any]:
    """Returns the values of the secret options whose file options are set."""
    found: dict[str, Any] = {}
    for name, file_option in secret_file.FILE_OPTIONS.items():
        if (file := values.get(file_option)) is None:
            continue
        with parsing(file_option):
            if name in CUMULATIVE:
                found[name] = CUMULATIVE[name](lines(secret_file.read_entries(file)), values.get(name, ()))
            elif values.get(name):
                warnings.append(ConfigWarning(file_option, f"is ignored, because {name} is set too; remove one"))
                found[file_option] = None
            else:
                found[name] = _value(file_option, options()[name], secret_file.read_password(file), warnings)
    return found


def _from_files(
    files: list[tuple[Path, bytes]], includes: list[str], overrides: Mapping[str, Any], warnings: list[ConfigWarning]
) -> dict[str, Any]:
    """Returns the values in `files`, followed by those in the files of `--include`.

    Each of `files` has its content, which is TOML or a `redis.conf`.
    `overrides` are the values from the environment and flags.
    """
    values: dict[str, Any] = {}
    reader = Reader()
    for file, data in files:
        if is_redis_conf(file, data):
            reader.read(file, data)
        else:
            values = combine(values, _from_toml(file, data, warnings))
    for pattern in includes:
        reader.include_flag(pattern)
    if not reader.files:
        return values
    return combine(values, _from_redis_conf(reader.files[0], reader.directives, values, overrides, warnings))


def _read(file: Path) -> bytes:
    try:
        return read_configured(file)
    except OSError as error:
        raise ConfigError(str(file), (error.strerror or str(error)).lower()) from None


def _read_stdin() -> bytes:
    if (data := sys.stdin.buffer.read()).strip():
        return data
    raise ConfigError(STDIN, "standard input is empty; write the configuration to it")


def _from_redis_conf(
    file: Path, directives: list[Directive], base: Mapping[str, Any], overrides: Mapping[str, Any],
    warnings: list[ConfigWarning],
) -> dict[str, Any]:  # fmt: skip
    """Returns the values that `directives` set. They take precedence over `base`, but not over `overrides`."""
    values: dict[str, Any] = {}
    sources: dict[str, str] = {}
    ignored: list[str] = []
    for directive in directives:
        written = f"{directive.location}: {shown_name(directive.name)}"
        try:
            if setting := _setting_of(written, directive, warnings):
                name, text = setting
                values[name], sources[name] = _redis_value(written, name, text, values.get(name)), written
            else:
                ignored.append(directive.name)
        except ConfigError as error:
            advice = directive.advice and f" ({directive.advice})"
            raise ConfigError(error.option, error.reason + advice) from None
    _list_ignored(str(file), ignored, warnings)
    merged = {**base, **values, **overrides}
    for name, value in values.items():
        if isinstance(value, Path) and name != "dir":  # Redis runs in `dir`
            values[name] = merged.get("dir", Path()) / value
        if name not in CUMULATIVE and overrides.get(name, values[name]) != values[name]:
            warnings.append(ConfigWarning(sources[name], "is overridden by a flag or an environment variable"))
    if merged.get("port") == 0:
        _tls_only_ports(sources.get("port", "port"), merged)  # reports an error with its line
    if values.get("maxmemory") and merged.get("maxmemory-policy", "noeviction") == "noeviction":
        warnings.append(
            ConfigWarning(sources["maxmemory"], "does not count values under the policy noeviction; see max-data-bytes")
        )
    if "cluster-port" not in overrides:
        warnings.append(
            ConfigWarning(str(file), f"unlike Redis, respkv also serves clients on port + {CLUSTER_PORT_OFFSET}")
        )
    return values


def _setting_of(written: str, directive: Directive, warnings: list[ConfigWarning]) -> tuple[str, str] | None:
    """Returns the option that a directive sets and its value as text, or None if it has no effect."""
    name, names = directive.name, _flag_names()
    if name not in names and name not in redis_directives.redis_only():
        known = [*names, *redis_directives.redis_only()]
        raise ConfigError(written, "unknown directive" + did_you_mean(name, known))
    text = _parse(written, lambda args: redis_directives.joined(name, args), directive.args)
    if name not in names:
        return _translated(written, name, text, warnings)
    if name == "cluster-port" and text != "0":
        raise ConfigError(written, "is Redis's cluster bus, but a client port in respkv; remove it or use the flag")
    if name == "log-format" and text.lower() in ("legacy", "logfmt"):  # Valkey's text formats
        text = "console"
    return names[name], text


def _translated(written: str, name: str, text: str, warnings: list[ConfigWarning]) -> tuple[str, str] | None:
    """Returns the option and value that a Redis-only directive sets, or None if it has no effect.

    Appends to `warnings` if an operator might rely on the ignored directive.
    """
    setting: tuple[str, str] | None = _parse(written, lambda value: redis_directives.translate(name, value), text)
    if notice := redis_directives.notice(name, text):
        warnings.append(ConfigWarning(written, notice))
    return setting


def _redis_value(written: str, name: str, text: str, previous: Any) -> Any:
    """Parses a directive's value for option `name`. As in Redis, no further quotes or whitespace are stripped.

    `previous` is the option's value from earlier directives. For some options, the new value is appended to it.
    """
    if name == NODES:
        return _nodes_from_text(written, text)
    parse = options()[name].parse
    if parse is lines:
        return (*(previous or ()), *_parse(written, lines, [text]))
    if name == "client-output-buffer-limit" and previous is not None:
        text = f"{previous} {text}"
    return _parse(written, parse, text)


def _tls_only_ports(written: str, values: Mapping[str, Any]) -> dict[str, int]:
    """Returns the port options that implement Redis's `port 0`: `port` and `cluster-port` accept only TLS."""
    port = values.get("tls-port")
    if not port:
        raise ConfigError(written, "respkv always listens on TCP; set tls-port, or a port with bind and requirepass")
    entry = next((node for node in values.get(NODES, ()) if node.id == values.get("node", Config.node)), None)
    default = port + CLUSTER_PORT_OFFSET if entry is None else entry.cluster_port
    cluster_port = values.get("cluster-port") or values.get("tls-cluster-port") or default
    if (values.get("tls-cluster-port") or cluster_port) != cluster_port:
        raise ConfigError(written, f"0 requires tls-cluster-port to be unset or equal cluster-port ({cluster_port})")
    if entry is not None and (entry.port, entry.cluster_port) != (port, cluster_port):
        raise ConfigError(
            written,
            f"0 requires cluster.nodes to list this node's TLS ports, {port} and {cluster_port}, "
            f"not {entry.port} and {entry.cluster_port}",
        )
    return {"port": port, "cluster-port": cluster_port, "tls-cluster-port": cluster_port}


def _list_ignored(source: str, names: Iterable[str], warnings: list[ConfigWarning]) -> None:
    if listed := ", ".join(dict.fromkeys(names)):
        warnings.append(ConfigWarning(source, f"these Redis settings have no effect: {listed}"))


def _from_toml(file: Path, data: bytes, warnings: list[ConfigWarning]) -> dict[str, Any]:
    with parsing(str(file)):
        tables = parse_toml(data)
    cluster = tables.pop("cluster", {})
    if not isinstance(cluster, dict):
        raise ConfigError(f"{file}: cluster", "must be a table, written as [cluster]")
    raw = tables | {f"cluster.{key}": value for key, value in cluster.items()}
    values: dict[str, Any] = {}
    for name, value in raw.items():
        written = f"{file}: {shown_name(name)}"
        if name == NODES:
            values[name] = _nodes_from_tables(written, value)
            continue
        if name == VALKEY_ZONE:
            if "zone" in raw:
                raise ConfigError(written, "is another name for zone, which is set too; remove one")
            values["zone"] = _value(written, options()["zone"], value, warnings)
            continue
        if name not in options() and name not in tables:
            _refuse_misplaced(written, name.removeprefix("cluster."), "[cluster]")
        if name not in options():
            raise ConfigError(written, "unknown option" + did_you_mean(name, [*options(), NODES]))
        values[name] = _value(written, options()[name], value, warnings, file.parent)
    return values


def _refuse_misplaced(written: str, key: str, table: str) -> None:
    """Raises ConfigError if `key`, which `table` does not have, is an option that belongs higher up in the file."""
    cause = f"TOML makes every line below {table} a part of that table"
    if key in options():
        raise ConfigError(written, f"{cause}; move {key} to the top of the file, above all tables")
    if f"cluster.{key}" in options():
        raise ConfigError(written, f"{cause}; move {key} directly below [cluster]")


def from_environment(environ: Mapping[str, str], warnings: list[ConfigWarning]) -> dict[str, Any]:
    """Returns the values that the variables set, by option name. Raises ConfigError."""
    names = {option.variable: name for name, option in options().items()}
    names[ENVIRONMENT_PREFIX + "CLUSTER_NODES"] = NODES
    names[ENVIRONMENT_PREFIX + "AVAILABILITY_ZONE"] = "zone"
    given, unknown = variables(environ, names)
    if unknown:
        warnings.append(ConfigWarning("environment", f"unknown variables are ignored: {', '.join(unknown)}"))
    values = {}
    for variable, text in given.items():
        name = names[variable]
        if unquote(text) or (name != NODES and options()[name].secret):
            values[name] = _from_text(variable, name, text, warnings)
    return values


def _flag_names() -> dict[str, str]:
    """Maps each flag without its leading dashes to the option's name: `cluster-shards` to `cluster.shards`."""
    return {option.flag[2:]: name for name, option in options().items()} | {"cluster-nodes": NODES}


def _from_flags(flags: Mapping[str, str], warnings: list[ConfigWarning]) -> dict[str, Any]:
    names = _flag_names()
    values, ignored = {}, []
    for flag, text in flags.items():
        written = f"--{shown_name(flag)}"
        if flag not in names and flag not in redis_directives.redis_only():
            raise ConfigError(written, "unknown option" + did_you_mean(flag, names, "--"))
        setting = (names[flag], text) if flag in names else _translated(written, flag, text, warnings)
        if setting is None:
            ignored.append(written)
        else:
            values[setting[0]] = _from_text(written, *setting, warnings)
    _list_ignored("flags", ignored, warnings)
    return values


def _from_text(written: str, name: str, text: str, warnings: list[ConfigWarning]) -> Any:
    if name == NODES:
        return _nodes_from_text(written, unquote(text))
    return _value(written, options()[name], text, warnings)


def _value(written: str, option: Option, value: object, warnings: list[ConfigWarning], folder: Path = Path()) -> Any:
    """Parses a value of `option`. Unlike CONFIG SET, it tolerates surrounding whitespace and quotes.

    Paths are relative to `folder`.
    """
    if not isinstance(value, str) or option.parse is lines:
        return _parse(written, option.parse, value)
    plain = unquote(value)
    if option.secret:
        if plain != value or any(character.isspace() and character != " " for character in value):
            warnings.append(
                ConfigWarning(written, "its surrounding whitespace or quotes, or unusual spaces, are part of the value")
            )
        return _parse(written, option.parse, value)
    if option.parse not in (path, directory):
        return _parse(written, option.parse, plain)
    resolved, warning = _parse(written, lambda text: resolve_path(text, folder), value)
    if warning:
        warnings.append(ConfigWarning(written, warning))
    found = _parse(written, option.parse, resolved)
    return None if found is None else folder / found


def _parse(written: str, parse: Parser, value: object) -> Any:
    with parsing(written):
        try:
            return parse(value)
        except NotASize as error:
            raise ValueError(f"{error}; {size_advice(value)}") from None


def _nodes_from_tables(written: str, tables: object) -> tuple[ClusterNode, ...]:
    if not isinstance(tables, list) or not all(isinstance(table, dict) for table in tables):
        raise ConfigError(written, "must be written as [[cluster.nodes]] tables")
    nodes = []
    for number, table in enumerate(tables, 1):
        location = f"{written} {number}"
        for key in table:
            if key not in _NODE_KEYS:
                _refuse_misplaced(f"{location}: {key}", key, "[[cluster.nodes]]")
                raise ConfigError(f"{location}: {key}", "unknown option" + did_you_mean(key, _NODE_KEYS))
        for key in ("id", "host", "port"):
            if key not in table:
                raise ConfigError(f"{location}: {key}", "is required")
        table = {key: unquote(value) if isinstance(value, str) else value for key, value in table.items()}
        table = {"cluster-port": 0, "peer-port": 0} | table
        found = {
            key.replace("-", "_"): _parse(f"{location}: {key}", _NODE_KEYS[key], value) for key, value in table.items()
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
    """Returns `node` with an unset (0) cluster or peer port replaced by its client port plus the default offset."""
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
    cluster |= _secrets_from_file(cluster)
    node_id = own.get("node", Config.node)
    _check_nodes(nodes)
    mine = next((node for node in nodes if node.id == node_id), None)
    own["is_listed"] = mine is not None and len(nodes) > 1
    own["has_bind"] = "bind" in own
    if mine is not None:
        own.setdefault("bind", mine.host)
        own.setdefault("zone", mine.zone)
    elif nodes and not own.get("join"):
        listed = ", ".join(node.id for node in nodes)
        raise ConfigError("node", f"{node_id!r} is not among cluster.nodes ({listed}); to add it, set join")
    else:
        _check_joining_port(own, nodes)
        if own.get("host") and "bind" not in own:
            own["bind"] = own["host"]
            # With a loopback address, it may share its machine with a node that needs 127.0.0.1.
            own["loopback_addresses"] = () if is_loopback(own["host"]) else (Config.bind, IPV6_LOOPBACK)
        address = Config(bind=own.get("bind", Config.bind)).bind_addresses[0]
        host = own.get("host") or connect_host(address)
        ports = (own.get("port", Config.port), own.get("cluster_port", 0), own.get("peer_port", 0))
        mine = _with_ports("port", ClusterNode(node_id, host, *ports))
        nodes = (*nodes, mine)
    if not own["has_bind"] and mine.host == Config.bind:
        own["loopback_addresses"] = (IPV6_LOOPBACK,)  # some clients try only that address of `localhost`
    has_cluster_port = bool(own.get("cluster_port"))
    for field in ("port", "cluster_port", "peer_port"):
        own[field] = own.get(field) or getattr(mine, field)
    own |= _implied_tls(own, has_cluster_port=has_cluster_port, has_secret=bool(cluster.get("secret")))
    own = timeouts.defaults(own.get("election_timeout_ms", Config.election_timeout_ms)) | own
    cluster |= {"shards_open": "shards" not in cluster, "replicas_open": "replicas" not in cluster}
    cluster.setdefault("replicas", min(Cluster.replicas, len(nodes)))
    config = Config(**own, cluster=Cluster(**cluster, nodes=nodes))
    _check(config)
    return config


def _check_joining_port(own: Mapping[str, Any], founders: tuple[ClusterNode, ...]) -> None:
    """Refuses a copy of a TLS-only founder's configuration in which `port` would default to a plain port."""
    tls_port = own.get("tls_port")
    if "port" not in own and tls_port != Config.port and any(node.port == tls_port for node in founders):
        raise ConfigError(
            "port",
            f"the cluster accepts only TLS, but this node would serve its data in plaintext on port {Config.port}. On a"
            f" new node, add the line port = {tls_port}; to keep both ports, add port = {Config.port}",
        )


def _implied_tls(own: Mapping[str, Any], *, has_cluster_port: bool, has_secret: bool) -> dict[str, Any]:
    """Returns the fields of `Config` that the TLS ports in `own` imply, so that no default leaves plaintext.

    Without a cluster secret, a node has no peers.
    """
    implied: dict[str, Any] = {}
    tls_port, tls_cluster_port = own.get("tls_port"), own.get("tls_cluster_port")
    if tls_port == own["port"] and tls_cluster_port is None:
        implied["tls_cluster_port"] = own["cluster_port"]
    elif tls_port == own["port"] and tls_cluster_port not in (0, own["cluster_port"]) and not has_cluster_port:
        raise ConfigError(
            "tls-cluster-port",
            f"port accepts only TLS, but port {own['cluster_port']} would serve the same data in plaintext. Remove this"
            f" option to use TLS there, or add the line cluster-port = {own['cluster_port']} to keep both",
        )
    elif tls_cluster_port == own["cluster_port"] and tls_port is None:
        implied["tls_port"] = own["port"]
    if (tls_port or tls_cluster_port) and has_secret and "tls_cluster" not in own:
        implied |= {"tls_cluster": "yes", "is_tls_cluster_implied": True}
    return implied


def _secrets_from_file(cluster: dict[str, Any]) -> dict[str, str]:
    """Returns the `secret` and `alternate_secret` read from `cluster.secret-file`, or nothing if that is not set."""
    if cluster.get("secret_file") is None:
        return {}
    if cluster.get("secret") or cluster.get("alternate_secret"):
        raise ConfigError(secret_file.OPTION, "cannot be combined with cluster.secret or cluster.alternate-secret")
    with parsing(secret_file.OPTION):
        secret, alternate = secret_file.read_secrets(cluster["secret_file"])
    return {"secret": secret, "alternate_secret": alternate}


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
    if (len(cluster.nodes) > 1 or config.join) and not cluster.secret:
        raise ConfigError("cluster.secret", "must be set to the same value on every node of a multi-node cluster")
    timeouts.check(config)
    ports: dict[int, str] = {}
    plain = ("port", "cluster-port", "peer-port", "shared-port", "metrics-port", "sentinel-port")
    for name in (*plain, "tls-port", "tls-cluster-port"):
        port = getattr(config, name.replace("-", "_"))
        other = ports.setdefault(port, name)
        if port and other != name and name != f"tls-{other}":
            raise ConfigError(name, f"{port} is already the {other}")
