"""The text that `respkv cluster` prints once it is ready: how to connect. Each indented line can be pasted whole."""

from __future__ import annotations

import shlex
from collections.abc import Sequence

from respkv.cli.credentials import AUTH_VARIABLE
from respkv.cli.output import suggest_node, tls_files
from respkv.config import Config
from respkv.reporting import suggestions
from respkv.text.address import HostPort, connect_host


def for_cluster(configs: Sequence[Config], shards: int) -> str:
    """Returns the text for a cluster of `shards` shards, whose responding nodes have these `configs`."""
    first = configs[0]
    node = first.self_node
    uses_tls, cluster_uses_tls = first.tls_port == node.port, first.tls_cluster_port == node.cluster_port
    sections = (
        _shell(first)
        | {
            "Connect any Redis client to any node, as to one Redis server:": [
                _redis_cli(first, node.host, node.port, uses_tls=uses_tls),
                _redis_py("Redis", first, node.port, uses_tls=uses_tls),
            ],
            "Or as to a Redis Cluster:": [
                _redis_cli(first, node.host, node.cluster_port, "-c", uses_tls=cluster_uses_tls),
                _redis_py("RedisCluster", first, node.cluster_port, uses_tls=cluster_uses_tls),
            ],
            "Or through Sentinel:": _sentinel(configs),
        }
        | _monitoring(configs)
    )
    if shards > 1:
        return _render(sections) + (
            "\nCommands are fastest within one shard. A hash tag keeps keys together: {user1}:name, {user1}:age."
        )
    advice = "One leader executes all writes. To spread them over the nodes, add a shard:"
    return _render(sections | {advice: [suggestions.command("shard add")]})


def for_machine(configs: Sequence[Config], shared: HostPort) -> str:
    """Returns the text for the processes of a machine, which have these `configs` and the port `shared`."""
    client = _redis_cli(configs[0], *shared, uses_tls=bool(configs[0].tls_port))
    connect = {"Connect as to one Redis server; all processes share this port:": [client]}
    return _render(_shell(configs[0]) | connect | _monitoring(configs))


def dashboard_address(config: Config) -> HostPort:
    """Returns where a client on this machine reaches the node's metrics port."""
    return HostPort(connect_host(config.bind_addresses[0]), config.metrics_port)


def _render(sections: dict[str, list[str]]) -> str:
    return "\n".join("\n  ".join((title, *lines)) for title, lines in sections.items() if lines)


def _shell(config: Config) -> dict[str, list[str]]:
    suggest_node(config)
    login = f", with the password in {AUTH_VARIABLE}" if config.requirepass else ""
    return {f"Type commands{login}:": [suggestions.command("shell")]}


def _monitoring(configs: Sequence[Config]) -> dict[str, list[str]]:
    dashboards = [f"http://{dashboard_address(config)}/" for config in configs if config.metrics_port]
    return {"Show the cluster's state:": [suggestions.command("status")], "Open the dashboard:": dashboards[:1]}


def _redis_cli(config: Config, host: str, port: int, *flags: str, uses_tls: bool) -> str:
    words = ["redis-cli", *(() if host in ("127.0.0.1", "localhost") else ("-h", host)), *flags, "-p", str(port)]
    if uses_tls:
        words += ["--tls", *suggestions.flag_words(tls_files(config))]
    return shlex.join([*words, "--askpass"] if config.requirepass else words)


def _redis_py(client: str, config: Config, port: int, *, uses_tls: bool) -> str:
    arguments = [f'host="{config.self_node.host}"', f"port={port}"]
    if uses_tls:
        names = {"cacert": "ssl_ca_certs", "cert": "ssl_certfile", "key": "ssl_keyfile"}
        arguments += ["ssl=True", *(f"{names[flag]}={str(file)!r}" for flag, file in tls_files(config).items())]
    return f"redis.{client}({', '.join(arguments)}{_password(config)}, decode_responses=True)"


def _sentinel(configs: Sequence[Config]) -> list[str]:
    configs = [config for config in configs if config.sentinel_port]
    if not configs:
        return []
    sentinels = ", ".join(f'("{config.self_node.host}", {config.sentinel_port})' for config in configs)
    first, login = configs[0], ""
    if first.sentinel_password:
        user = "" if first.sentinel_username == "default" else f'"username": {first.sentinel_username!r}, '
        login = f', sentinel_kwargs={{{user}"password": getpass.getpass("Sentinel password: ")}}'
    return [f'redis.Sentinel([{sentinels}]{login}).master_for("{first.sentinel_master_name}"{_password(first)})']


def _password(config: Config) -> str:
    return ", password=getpass.getpass()" if config.requirepass else ""
