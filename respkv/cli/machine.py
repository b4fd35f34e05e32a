"""`respkv cluster --processes`: runs one node per core of this machine, behind one shared client port.

The first start writes DIR/machine.toml, which the operator may edit. Every start generates DIR/node-i/respkv.toml from
it (`respkv.config.machine`) and supervises the nodes. The processes that are listed in its `cluster.nodes` found the
cluster; all others join it. If DIR/node-1 already holds a single node's data, process 1 is the only founder.
"""

from __future__ import annotations

import dataclasses
import fcntl
import hashlib
import os
import re
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import tomlkit

from respkv.admin.client import Address
from respkv.cli import cluster_files, saved_access
from respkv.cli.cluster_files import HOST_DEFAULT, PORT_DEFAULT, REPLICAS_DEFAULT, ClusterFlags, within
from respkv.cli.machine_supervisor import MachineSupervisor
from respkv.cli.output import print_error, suggest_node
from respkv.cli.process import running_pid
from respkv.cli.supervisor import is_port_in_use, node_environment
from respkv.cluster.map import ClusterMap
from respkv.config import Config, ConfigError, load, options
from respkv.config.guessable import NEW_SECRET_NEEDED, has_guessable_secret
from respkv.config.machine import FILE, PROCESSES_MAX, Machine, check_ports, process_environment
from respkv.config.tree import SHARDS_MAX
from respkv.constants.tunables import Tunables
from respkv.fileio.disk import make_directory
from respkv.net.shared_port import check_supported
from respkv.node import layout
from respkv.node.engines import replica_directories
from respkv.node.identity import manifest
from respkv.node.startup import changed_map
from respkv.storage.opening import engine_of
from respkv.system.cgroup import usable_cpus
from respkv.system.memory import usable_bytes
from respkv.text.address import HostPort
from respkv.text.printable import printable

SHARED_PORT_DEFAULT: Final = 6379
AUTO: Final = "auto"
_HEADER: Final = """\
# The settings of all processes on this machine. `respkv example config` lists the options; add them above [cluster].
# Changes take effect when `respkv cluster` is restarted. Memory limits apply to the whole machine, and are divided.
# `node` and the ports other than shared-port are those of process 1; each further process adds 1.
"""


def run(directory: Path, flags: ClusterFlags, tunables: Tunables, *, init_only: bool = False) -> int:
    """Generates the processes' configuration files and runs them until a signal arrives. Returns the exit status.

    With `init_only`, it returns after generating the files, with 1 if existing ones override a flag.
    """
    check_supported("--processes")
    if flags.nodes is not None:
        raise ConfigError("--nodes", "does not apply to a machine's processes; use --processes")
    file = directory / FILE
    if not file.exists() and cluster_files.node_files(directory):
        raise ConfigError(
            "--processes", f"{directory} holds nodes but no {FILE}; use another directory, or restore that file"
        )
    with _locked(directory):
        is_new = not file.exists()
        requested = _requested_count(flags, is_new=is_new)
        if is_new:
            saved_access.check_before_creating(node_environment())
            _create(file, flags, requested, check_port=not init_only)
        machine = Machine(file, os.environ)
        saved_access.refuse_unread_passwords(machine.config)
        if saved := saved_access.save(file, os.environ):
            print_error(f"saved {', '.join(saved)} in {file}")
            machine = Machine(file, os.environ)
        if flags.metrics_port and not machine.config.metrics_port:
            port = within("--metrics-port", flags.metrics_port, 0, 0, 65535)
            machine = Machine(file, {**os.environ, options()["metrics-port"].variable: str(port)})
        suggest_node(machine.config)
        conflicts = [] if is_new else _ignored_flags(flags, machine.config)
        for line in conflicts:
            print_error(line)
        newest = _newest_map(directory)
        numbers, removed = _processes(directory, machine, requested, newest)
        for number, content in machine.process_files(numbers, usable_bytes(), has_changed=newest is not None).items():
            cluster_files.write(directory / f"node-{number}" / "respkv.toml", content)
        environ = process_environment(os.environ)
        configs = {path.parent: load(path, environ) for path in cluster_files.node_files(directory)}
        for warning in machine.config.warnings:
            print_error(warning)
        if cluster_files.rejects_remote_clients(machine.config):
            print_error(
                "without a password only loopback clients are accepted, and no process can join through this machine:"
                f' set requirepass or users, or protected-mode = "no", in {file}'
            )
        if init_only:
            print(printable(f"{file}: {_describe_count(len(numbers))} on port {machine.config.shared_port}"))
            return int(bool(conflicts) or 0 < requested < len(numbers))
        if not any(map(running_pid, configs)):
            _check_shared_port(machine.config)
        return MachineSupervisor(configs, machine.config, removed, environ, tunables).run()


def process_configs(file: Path) -> list[Config]:
    """Returns the configurations that `run` would generate from the machine's `file`. Changes no files.

    Raises ConfigError if it would refuse to start the processes.
    """
    directory = file.parent
    cluster_files.check_directory(directory)
    machine, newest = Machine(file, os.environ), _newest_map(directory)
    saved_access.refuse_unread_passwords(machine.config)
    numbers, _ = _processes(directory, machine, 0, newest)
    files = machine.process_files(numbers, usable_bytes(), has_changed=newest is not None)
    environ = process_environment(os.environ)
    configs = [
        load(directory / f"node-{number}" / "respkv.toml", environ, content=content.encode())
        for number, content in files.items()
    ]
    if not any(running_pid(config.dir) for config in configs):
        _check_shared_port(machine.config)
    return configs


@contextmanager
def _locked(directory: Path) -> Iterator[None]:
    """Creates `directory` and locks it against a second supervisor. The nodes do not inherit the lock."""
    try:
        make_directory(directory)
        fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    except OSError as error:
        raise ConfigError(str(directory), error.strerror or str(error)) from None
    try:
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise ConfigError(str(directory), "another `respkv cluster` is running here; stop it first") from None
        yield
    finally:
        os.close(fd)


def _requested_count(flags: ClusterFlags, *, is_new: bool) -> int:
    """Returns the number that `--processes` asks for, or 0 to keep that of an existing directory."""
    text = flags.processes
    if text is None or text == AUTO:
        return min(usable_cpus(), PROCESSES_MAX) if is_new else 0
    if not re.fullmatch(r"[0-9]{1,3}", text) or not 1 <= int(text) <= PROCESSES_MAX:
        raise ConfigError("--processes", f"must be {AUTO} or an integer from 1 to {PROCESSES_MAX}, not {text!r}")
    return int(text)


def _newest_map(directory: Path) -> ClusterMap | None:
    """Returns the newest cluster map that a process has stored, or None if the membership has never changed."""
    maps = (changed_map(path.parent) for path in cluster_files.node_files(directory))
    return max(filter(None, maps), key=lambda each: each.revision, default=None)


def _processes(
    directory: Path, machine: Machine, requested: int, newest: ClusterMap | None
) -> tuple[list[int], set[str]]:
    """Returns the numbers of the processes to run, and the ids of the nodes that were removed from the cluster.

    A process runs if it is among the first `requested`, has a directory or is a member, unless it was removed.
    """
    directories = {int(path.parent.name[5:]): path.parent for path in cluster_files.node_files(directory)}
    members = [node.id for node in machine.config.cluster.nodes] if newest is None else newest.node_ids
    removed = set(() if newest is None else newest.removed)
    existing = (directories.keys() | machine.numbers_of(members)) - machine.numbers_of(removed)
    numbers = (existing | set(range(1, requested + 1))) - machine.numbers_of(removed)
    if 0 < requested < len(numbers):
        print_error(
            f"--processes is ignored: this directory holds {_describe_count(len(numbers))}, not {requested}; to run"
            " fewer, remove nodes with `respkv node remove`"
        )
    elif directories and numbers != existing:
        print_error(
            f"adding {_describe_count(len(numbers - existing))}, which lowers each process's share of the memory"
            " limits; `respkv shard add` and `respkv shard rebalance` move data to new processes"
        )
    return sorted(numbers), removed


def _describe_count(count: int) -> str:
    return "1 process" if count == 1 else f"{count} processes"


def _check_shared_port(config: Config) -> None:
    """Fails early if the shared port is taken. Each node checks again, reliably, when it opens the port."""
    address = Address.local(config.bind_addresses[0], config.shared_port)
    if is_port_in_use(address):
        raise ConfigError("shared-port", f"another server listens on {address}: stop it, or choose another port")


def _ignored_flags(flags: ClusterFlags, config: Config) -> list[str]:
    """Returns a message for each flag that conflicts with the existing file, which takes precedence."""
    founding_hosts = ",".join(dict.fromkeys(node.host for node in config.cluster.nodes))
    known = {
        "--shards": (flags.shards, config.cluster.shards),
        "--replicas": (flags.replicas, config.cluster.replicas),
        "--port": (flags.port, config.port),
        "--shared-port": (flags.shared_port, config.shared_port),
        "--sentinel-port": (flags.sentinel_port, config.sentinel_port),
        "--metrics-port": (flags.metrics_port, config.metrics_port),
        "--host": (flags.host, config.self_node.host),
        "--hosts": (None if flags.hosts is None else ",".join(_founding_hosts(flags.hosts)), founding_hosts),
        "--join": (flags.join, config.join),
    }
    return [
        f"{flag} is ignored: it applies only to a new directory, and {FILE} has {actual or 'none'}"
        for flag, (asked, actual) in known.items()
        if asked is not None and asked != actual
    ] + cluster_files.ignored_engine(flags, [config])


# -- the first start


def _create(file: Path, flags: ClusterFlags, count: int, *, check_port: bool) -> None:
    """Writes the machine's file, or nothing if the flags are invalid. Raises ConfigError."""
    host, hosts = _own_host(flags)
    founders = count
    if (single := _single_node_in(file.parent)) is not None:
        if hosts != [host]:
            raise ConfigError(str(single), "holds a single node's data: start this machine alone, and let others join")
        founders, flags = 1, _matching_data(flags, single)
    port = within("--port", flags.port, PORT_DEFAULT, 1, 55535 - count + 1)
    is_alone = hosts == [host]
    settings: dict[str, Any] = {
        "node": _node_id(host, port, 0, is_alone=is_alone),
        "host": host,
        "zone": _as_name(host),
        "shared-port": within("--shared-port", flags.shared_port, SHARED_PORT_DEFAULT, 1, 65535),
        "port": port,
    }
    if sentinel_port := within("--sentinel-port", flags.sentinel_port, 0, 0, 65535):
        settings["sentinel-port"] = sentinel_port
    if metrics_port := within("--metrics-port", flags.metrics_port, 0, 0, 65535):
        settings["metrics-port"] = metrics_port
    if flags.engine is not None:
        settings["engine"] = flags.engine
    if flags.join is not None:
        settings["join"] = _checked_join(flags)
    # Validates the ports before the file exists, so that the command can be repeated with others.
    first = load(environ={}, flags={name: str(value) for name, value in settings.items() if name != "join"})
    check_ports(first, range(1, count + 1))
    if check_port:
        _check_shared_port(first)
    founding = _founding_settings(flags, hosts, port, founders) if hosts else {}
    settings["cluster"] = _secret_settings(is_alone=is_alone) | founding
    cluster_files.write(file, _HEADER + tomlkit.dumps(settings))


def _single_node_in(directory: Path) -> Path | None:
    """Returns DIR/node-1 if the operator has moved a single node's data there, and no other process has any."""
    first = directory / "node-1"
    if layout.nodes_in(directory) != [first]:
        return None
    stored = manifest.read(first)
    return first if stored is None or len(stored.members) == 1 else None


def _matching_data(flags: ClusterFlags, node: Path) -> ClusterFlags:
    """Returns `flags` with the shard count and the storage engine of the data directory `node` as their defaults."""
    shards = replica_directories(node)
    engine = next(filter(None, map(engine_of, shards)), None)
    return dataclasses.replace(flags, shards=flags.shards or len(shards) or None, engine=flags.engine or engine)


def _own_host(flags: ClusterFlags) -> tuple[str, list[str]]:
    """Returns this machine's address, and those of the machines that found the cluster; none if this one joins."""
    host = None if flags.host is None else cluster_files.checked_host("--host", flags.host)
    if flags.join is not None:
        if host is None:
            raise ConfigError(
                "--host", "is required with --join: the address at which the cluster reaches this machine"
            )
        return host, []
    hosts = [host or HOST_DEFAULT] if flags.hosts is None else _founding_hosts(flags.hosts)
    if len(hosts) > 1 and flags.processes == AUTO:
        raise ConfigError("--processes", "must be the same number on all founding machines, so it cannot be auto")
    if host is None and len(hosts) == 1:
        host = hosts[0]
    if host is None or host not in hosts:
        raise ConfigError("--host", f"must name this machine, as one of {','.join(hosts)}")
    return host, hosts


def _founding_hosts(text: str) -> list[str]:
    hosts = [cluster_files.checked_host("--hosts", host.strip()) for host in text.split(",")]
    if len(set(hosts)) < len(hosts):
        raise ConfigError("--hosts", "must list each machine once")
    return sorted(hosts)


def _checked_join(flags: ClusterFlags) -> str:
    for flag, value in (("--hosts", flags.hosts), ("--shards", flags.shards), ("--replicas", flags.replicas)):
        if value is not None:
            raise ConfigError(flag, "describes a new cluster, so it cannot be combined with --join")
    try:
        members = [Address.parse(part.strip()) for part in (flags.join or "").split(",")]
    except ValueError:
        raise ConfigError("--join", "must be HOST:PORT or rediss://HOST:PORT, several separated by commas") from None
    return ",".join(f"{'rediss://' if each.tls else ''}{HostPort(each.host, each.port)}" for each in members)


def _as_name(host: str) -> str:
    """Converts an address to a valid zone name or node id prefix."""
    return re.sub(r"[:%]", "_", host).lstrip("_")[:58] or "0"


def _node_id(host: str, port: int, index: int, *, is_alone: bool) -> str:
    """Returns the id of a machine's process `index`, counted from 0. Its address makes it unique among machines."""
    return f"n{index + 1}" if is_alone else f"{_as_name(host)}-{port + index}"


def _founding_settings(flags: ClusterFlags, hosts: list[str], port: int, count: int) -> dict[str, Any]:
    """Returns the `[cluster]` table of a new cluster without the secret. Every founding machine derives the same."""
    is_alone = len(hosts) == 1
    nodes = [
        {"id": _node_id(host, port, index, is_alone=is_alone), "host": host, "port": port + index}
        for host in hosts
        for index in range(count)
    ]
    replicas = within("--replicas", flags.replicas, min(REPLICAS_DEFAULT, len(hosts)), 1, 15)
    if replicas > len(nodes):
        raise ConfigError("--replicas", f"{replicas} replicas need at least {replicas} nodes, not {len(nodes)}")
    return {
        "id": secrets.token_hex(8) if is_alone else hashlib.sha256(f"{hosts}:{port}".encode()).hexdigest()[:16],
        "shards": within("--shards", flags.shards, min(len(nodes), SHARDS_MAX), 1, SHARDS_MAX),
        "replicas": replicas,
        "nodes": nodes,
    }


def _secret_settings(*, is_alone: bool) -> dict[str, str]:
    """Returns the cluster secret from the environment, or a random one for a single machine. Raises ConfigError."""
    secret, secret_file = (options()[name].variable for name in ("cluster.secret", "cluster.secret-file"))
    given = load(environ={name: os.environ.get(name, "") for name in (secret, secret_file)}).cluster
    if has_guessable_secret(given):
        raise ConfigError(secret if given.secret_file is None else secret_file, NEW_SECRET_NEEDED)
    if given.secret_file is not None:
        return {"secret-file": str(given.secret_file.absolute())}
    if not given.secret and not is_alone:
        raise ConfigError(secret, "must be set to the same secret on every machine; `openssl rand -hex 32` makes one")
    return {"secret": given.secret or secrets.token_hex(32)}
