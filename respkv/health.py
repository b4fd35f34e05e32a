"""`python -m respkv.health [FLAG...]`: exits with 0 if the local node is ready, otherwise with 1 and the reason.

It sends the HTTP request `GET /readyz` to the node's client port, so it needs neither a password nor a metrics port.
The port and the TLS settings are read as `respkv server` reads them, from flags, the environment and the configuration
file. On a TLS-only port it presents the node's certificate, unless `--cert` and `--key` give another.

Without flags, in a container whose process 1 is the node, it uses the flags of that process and connects to the
container's own address. It therefore fails if clients outside the container would be refused.
"""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from respkv.admin.client import Address
from respkv.admin.probe import Problem, readiness_problem
from respkv.admin.tls import move_to_environment
from respkv.config import Config, ConfigError, load
from respkv.config.environment import CONFIG_VARIABLE
from respkv.config.redis_flags import STDIN, redis_flags
from respkv.system import platform

TIMEOUT_S: Final = 3.0


def configuration(command: Sequence[str]) -> Config:
    """Returns the configuration of a node started by `command`: `... server --port 7000`. Raises ConfigError."""
    given = command[command.index("server") + 1 :]
    flags = move_to_environment(redis_flags(given) or _flag_pairs(given))
    flags.pop(STDIN, None)  # only the node can read its standard input
    file = flags.pop("config", None) or os.environ.get(CONFIG_VARIABLE)
    return load(Path(file) if file else None, flags=flags)


def _flag_pairs(given: Sequence[str]) -> dict[str, str]:
    words = [part for word in given for part in word.split("=", 1 if word.startswith("--") else 0)]
    if len(words) % 2 or not all(name.startswith("--") for name in words[::2]):
        raise ConfigError("respkv.health", "takes the flags of `respkv server`, such as --port 6379 or --config FILE")
    return {name.removeprefix("--"): value for name, value in zip(words[::2], words[1::2], strict=True)}


def problem(config: Config, host: str) -> Problem | None:
    """Returns why the node cannot serve clients that connect to `host`, or None if it can. Raises ConfigError."""
    return readiness_problem(Address(host, config.port).of_node(config), TIMEOUT_S)


def own_host() -> str:
    """Returns this machine's host name if it resolves, otherwise the loopback address."""
    name = socket.gethostname()
    try:
        socket.getaddrinfo(name, None)
    except OSError:
        return "127.0.0.1"
    return name


def _container_command() -> list[str] | None:
    """Returns the command line of process 1 if that is a node."""
    command = platform.command_line(1) or []
    is_node = "server" in command[1:] and "respkv" in command[command.index("server") - 1]
    return command if is_node else None


def main(flags: Sequence[str] = ()) -> str | None:
    """Returns why the node is not ready, or None if it is."""
    command = None if flags else _container_command()
    try:
        config = configuration(command or ["server", *flags])
        found = problem(config, own_host() if command else Address.local(config.bind_addresses[0], config.port).host)
    except ConfigError as error:
        return str(error)
    return None if found is None else str(found)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
