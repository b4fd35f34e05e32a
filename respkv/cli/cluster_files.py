"""The flags of `respkv cluster`, and access to the nodes' configuration files, DIR/node-i/respkv.toml."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from respkv.cli.output import print_error
from respkv.cli.ownership import acting_as_owner
from respkv.config import Config, ConfigError, parsing
from respkv.config.values import HOST
from respkv.fileio.disk import make_directory, replace_file
from respkv.node import layout, redis_files
from respkv.reporting.suggestions import suggest
from respkv.text.address import is_loopback

REPLICAS_DEFAULT: Final = 3
PORT_DEFAULT: Final = 7001
HOST_DEFAULT: Final = "127.0.0.1"


@dataclass(frozen=True)
class ClusterFlags:
    """The flags of `respkv cluster`; None means that a flag was not given."""

    nodes: int | None = None
    shards: int | None = None
    replicas: int | None = None
    port: int | None = None
    hosts: str | None = None
    sentinel_port: int | None = None
    processes: str | None = None
    shared_port: int | None = None
    host: str | None = None
    join: str | None = None
    engine: str | None = None
    metrics_port: int | None = None


def within(flag: str, value: int | None, default: int, low: int, high: int) -> int:
    """Returns the value of an integer flag, or its default. Raises ConfigError if it is out of range."""
    value = default if value is None else value
    if not low <= value <= high:
        raise ConfigError(flag, f"must be an integer from {low} to {high}, not {value}")
    return value


def checked_host(flag: str, host: str) -> str:
    """Returns `host`, or raises ConfigError if it is not a host name or address."""
    with parsing(flag):
        HOST(host)
    return host


def ignored_engine(flags: ClusterFlags, configs: Iterable[Config]) -> list[str]:
    """Returns a message if `--engine` conflicts with the existing `configs`, which take precedence."""
    if flags.engine is not None and any(config.engine != flags.engine for config in configs):
        return ["--engine is ignored: it applies only to a new directory; see `respkv convert --help`"]
    return []


def check_directory(directory: Path) -> None:
    """Raises ConfigError if a cluster in `directory` would start empty and hide the data of a node or of Redis."""
    if problem := layout.describe_part(directory):
        raise ConfigError(str(directory), problem)
    if not layout.is_data_directory(directory):
        if not layout.nodes_in(directory) and (problem := redis_files.describe(directory)):
            raise ConfigError(str(directory), problem)
        return
    if layout.nodes_in(directory):
        print_error(f"{directory} also holds the data of a single node, which this cluster does not serve")
    elif directory.resolve() in layout.nodes_in(parent := directory.resolve().parent):
        raise ConfigError(str(directory), f"is one node's directory: run {suggest('cluster', parent)}")
    else:
        raise ConfigError(
            str(directory),
            "holds the data of one node, which a cluster here would not serve."
            f" Run {suggest('server', '--dir', directory)}."
            " To use more cores, move it to NEW/node-1 and run `respkv cluster NEW --processes auto`. Its"
            " options, such as requirepass, must then be in NEW/machine.toml, which --init-only writes",
        )


def node_files(directory: Path) -> list[Path]:
    """Returns the nodes' configuration files, ordered by number."""
    found = [path for path in directory.glob("node-*/respkv.toml") if path.parent.name[5:].isdecimal()]
    return sorted(found, key=lambda path: int(path.parent.name[5:]))


def rejects_remote_clients(config: Config) -> bool:
    """Whether protected mode rejects clients that connect to the node's configured address."""
    has_users = bool(config.requirepass or config.user or config.aclfile)
    return config.protected_mode and not has_users and not is_loopback(config.self_node.host)


def write(path: Path, content: str) -> None:
    """Atomically writes a file that only its owner may read."""
    try:
        with acting_as_owner(path.parent if path.parent.exists() else path.parent.parent):
            make_directory(path.parent)
            replace_file(path, content.encode())
    except UnicodeEncodeError:
        raise ConfigError(str(path), "a path or option is not valid UTF-8, which a TOML file requires") from None
    except OSError as error:
        raise ConfigError(str(path), error.strerror or str(error)) from None
