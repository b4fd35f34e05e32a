"""Derives the configuration of each process of a machine from one file, `machine.toml`.

The file has the usual options, and describes process 1. Process i adds i - 1 to each of its own ports and to the number
at the end of its node id. The memory limits in the file are those of the whole machine, and are divided equally. All
other options, including passwords and `shared-port`, are the same for every process.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Any, Final

from respkv.config.environment import CONFIG_VARIABLE
from respkv.config.errors import ConfigError, parsing
from respkv.config.load import load
from respkv.config.textfile import read_configured
from respkv.config.toml import parse_toml
from respkv.config.tree import Config, options
from respkv.text.address import HostPort

FILE: Final = "machine.toml"
PROCESSES_MAX: Final = 100
GENERATED_HEADER: Final = f"# Generated from ../{FILE} at every start of `respkv cluster`. Edit that file instead.\n"

_PORTS: Final = (
    "port", "cluster-port", "peer-port", "tls-port", "tls-cluster-port", "metrics-port", "sentinel-port",
)  # fmt: skip
_CONSECUTIVE: Final = (*_PORTS, "cluster-announce-port", "replica-announce-port", "sentinel-announce-port")
_DIVIDED: Final = (
    "maxmemory", "max-data-bytes", "auto-max-data-bytes", "maxmemory-clients", "read-cache-bytes", "collection-memory",
    "tracking-table-max-keys",
)  # fmt: skip
_UNSUPPORTED: Final = ("unixsocket", "log-file")
_NUMBERED: Final = re.compile(r"(.*?)(0|[1-9][0-9]*)")


def process_environment(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns `environ` without the variables that would override the values derived for each process."""
    derived = {options()[name].variable for name in ("dir", "node", "join", *_CONSECUTIVE, *_DIVIDED)}
    return {name: value for name, value in environ.items() if name not in derived and name != CONFIG_VARIABLE}


def check_ports(first: Config, numbers: Iterable[int]) -> None:
    """Raises ConfigError if the ports of the processes with these `numbers` overlap or are out of range."""
    owners = {first.shared_port: "the shared-port"}
    for number in numbers:
        ports = {_value(first, name) + number - 1: name for name in reversed(_PORTS) if _value(first, name)}
        for port, name in ports.items():
            if port > 65535 or port in owners:
                problem = f"which is {owners[port]}" if port in owners else "which is out of range"
                raise ConfigError(name, f"process {number} needs port {port}, {problem}; choose other ports")
            owners[port] = f"the {name} of process {number}"


def _value(config: Config, name: str) -> Any:
    return getattr(config, options()[name].field)


class Machine:
    """The settings in `file`, overridden by the variables in `environ`. The constructor raises ConfigError.

    Attributes:
        config: the configuration of process 1, but with the memory limits of the whole machine.
    """

    def __init__(self, file: Path, environ: Mapping[str, str]) -> None:
        self.config = config = load(file.absolute(), environ)
        with parsing(str(file)):
            self._settings = parse_toml(read_configured(file.absolute()))
        for name in _UNSUPPORTED:
            if _value(config, name) is not None:
                raise ConfigError(name, "cannot be used with several processes, which would share the path; remove it")
        if "dir" in self._settings:
            raise ConfigError(f"{file}: dir", "cannot be set: each process uses the subdirectory node-N; remove it")
        if not config.shared_port:
            raise ConfigError(f"{file}: shared-port", "is required")
        for name in ("port", "cluster-port", "peer-port"):
            if _value(config, name) != (listed := getattr(config.self_node, options()[name].field)):
                raise ConfigError(name, f"must be {listed}, as in the cluster.nodes entry of {config.node}")
        numbered = _NUMBERED.fullmatch(config.node)
        if numbered is None:
            raise ConfigError(f"{file}: node", f"must end with a number, such as n1, not {config.node!r}")
        self._prefix, self._first_number = numbered[1], int(numbered[2])

    def node_id(self, number: int) -> str:
        """Returns the node id of process `number`."""
        return f"{self._prefix}{self._first_number + number - 1}"

    def numbers_of(self, node_ids: Collection[str]) -> set[int]:
        """Returns the numbers of this machine's processes that are among `node_ids`."""
        return {number for number in range(1, PROCESSES_MAX + 1) if self.node_id(number) in node_ids}

    def limits(self, count: int, memory_bytes: int) -> dict[str, int | str]:
        """Returns the limits of each of `count` processes, by option. `memory_bytes` is the machine's usable memory."""
        config = self.config
        totals = {name: _value(config, name) for name in _DIVIDED if _value(config, name) != "auto"}
        totals["collection-memory"] = config.collection_memory.of(memory_bytes)
        totals["maxmemory-clients"] = config.maxmemory_clients.amount
        # A limit must not be rounded down to 0, which would disable it.
        limits: dict[str, int | str] = {name: total and max(1, total // count) for name, total in totals.items()}
        if config.maxmemory_clients.percent:  # a percentage of maxmemory, which is divided already
            limits["maxmemory-clients"] = str(config.maxmemory_clients)
        return limits

    def process_files(
        self, numbers: Collection[int], memory_bytes: int, *, has_changed: bool = False
    ) -> dict[int, str]:
        """Returns the content of the configuration file of each process in `numbers`. Raises ConfigError.

        `has_changed` means that the cluster has had a membership change.
        """
        import tomlkit  # slow to import, and every node imports this module

        config = self.config
        check_ports(config, numbers)
        common = dict(self._settings)
        cluster = dict(common.pop("cluster", {}))
        if config.cluster.secret_file is not None:
            cluster["secret-file"] = str(config.cluster.secret_file.absolute())
        for name in common:
            if isinstance(value := _value(config, name), Path):
                common[name] = str(value.absolute())
        common |= self.limits(max(1, len(numbers)), memory_bytes)
        table = tomlkit.dumps({"cluster": cluster})
        own = {number: self._own_settings(number, numbers, has_changed=has_changed) for number in numbers}
        return {number: f"{GENERATED_HEADER}{tomlkit.dumps(common | own[number])}\n{table}" for number in numbers}

    def _own_settings(self, number: int, numbers: Iterable[int], *, has_changed: bool) -> dict[str, int | str]:
        config, node = self.config, self.node_id(number)
        own: dict[str, int | str] = {"node": node, "dir": "."}
        own |= {name: port + number - 1 for name in _CONSECUTIVE if (port := _value(config, name))}
        # A sole founder that has lost its directory must rejoin the others, and not found a second cluster.
        has_founded = has_changed and len(config.cluster.nodes) == 1
        founders = () if config.join or has_founded else config.cluster.nodes
        if node not in {founder.id for founder in founders}:
            host = config.self_node.host
            members = [HostPort(host, config.port + other - 1) for other in numbers if other != number]
            members += [HostPort(founder.host, founder.port) for founder in founders]
            scheme = "rediss://" if config.tls_port == config.port else ""
            addresses = [config.join, *(f"{scheme}{member}" for member in dict.fromkeys(members))]
            own["join"] = ",".join(filter(None, addresses))
        return own
