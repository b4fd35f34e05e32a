"""`respkv cluster --processes`: the files that it generates, and its restart policy."""

from __future__ import annotations

import fcntl
import os
import shutil
import signal
import socket
import sys
import threading
from pathlib import Path
from unittest.mock import Mock

import pytest

from respkv.cli import machine, main, supervisor
from respkv.cli.machine_supervisor import BACKOFF_MAX_S, STABLE_S, Backoff, MachineSupervisor
from respkv.cluster.join import missing_join
from respkv.cluster.map import ClusterMap
from respkv.cluster.topology import Topology
from respkv.config import Config, ConfigError, load
from respkv.config.machine import process_environment
from respkv.config.rewrite import rewritten
from respkv.constants.tunables import DEFAULT_TUNABLES
from tests.support.clock import ManualTime
from tests.support.cluster import free_ports, wait_until

GB = 1 << 30
HOSTS = "10.0.0.1,10.0.0.2,10.0.0.3"


@pytest.fixture(autouse=True)
def _machine(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine, "usable_bytes", lambda: 16 * GB)
    monkeypatch.setattr(machine, "usable_cpus", lambda: 4)


def init(directory: Path, *flags: str) -> list[Config]:
    """Generates the files, and returns the configuration with which each process would run."""
    assert main(["cluster", str(directory), "--init-only", *flags]) == 0
    return [load(file, process_environment(os.environ)) for file in sorted(directory.glob("node-*/respkv.toml"))]


def add_settings(directory: Path, text: str) -> None:
    file = directory / "machine.toml"
    file.write_text(f"{text}\n{file.read_text()}")


def test_a_single_machine_gets_a_process_and_a_shard_per_core(tmp_path: Path) -> None:
    configs = init(tmp_path, "--processes", "auto")
    assert [(each.node, each.port, each.dir) for each in configs] == [
        (f"n{i}", 7000 + i, tmp_path / f"node-{i}") for i in (1, 2, 3, 4)
    ]
    assert {(each.shared_port, each.zone, each.join, each.cluster) for each in configs} == {
        (6379, "127.0.0.1", "", configs[0].cluster)
    }
    assert [shard.replicas for shard in Topology.from_config(configs[0]).shards] == [("n1",), ("n2",), ("n3",), ("n4",)]
    assert {file.stat().st_mode & 0o777 for file in tmp_path.rglob("*.toml")} == {0o600}


def test_memory_limits_from_the_file_the_environment_and_the_defaults_are_divided(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = init(tmp_path, "--processes", "4")[0]
    assert (first.maxmemory_bytes, first.read_cache_bytes, first.collection_memory.of(16 * GB)) == (0, 24 << 20, GB)
    add_settings(tmp_path, 'max-data-bytes = 3\nmaxmemory-clients = "5%"\ncollection-memory = "2gb"')
    monkeypatch.setenv("RESPKV_MAXMEMORY", "8gb")
    for config in init(tmp_path):
        assert (config.maxmemory_bytes, config.max_data_bytes) == (2 * GB, 1)
        assert (str(config.maxmemory_clients), config.collection_memory.amount) == ("5%", GB // 2)
    monkeypatch.setenv("RESPKV_MAXMEMORY_CLIENTS", "4gb")
    assert init(tmp_path)[0].maxmemory_clients.amount == GB


def test_all_processes_get_the_password_and_certificate_but_their_own_ports(tmp_path: Path) -> None:
    init(tmp_path, "--processes", "2")
    add_settings(tmp_path, 'requirepass = "pw"\ntls-cert-file = "node.pem"\ntls-port = 7001\nmetrics-port = 9001')
    configs = init(tmp_path, "--processes", "3")
    assert {(each.requirepass, each.tls_cert_file) for each in configs} == {("pw", tmp_path / "node.pem")}
    assert [(each.tls_port, each.metrics_port) for each in configs] == [(7001, 9001), (7002, 9002), (7003, 9003)]
    assert configs[2].join == "rediss://127.0.0.1:7001,rediss://127.0.0.1:7002"
    with pytest.raises(ConfigError, match=r"edit .*machine\.toml instead"):
        rewritten(configs[0], {"timeout_s"})


def test_founding_machines_derive_one_topology_with_replicas_on_different_machines(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RESPKV_CLUSTER_SECRET", "5f" * 32)
    first = init(tmp_path / "a", "--processes", "2", "--hosts", HOSTS, "--host", "10.0.0.1")
    third = init(tmp_path / "c", "--processes", "2", "--hosts", "10.0.0.3,10.0.0.1,10.0.0.2", "--host", "10.0.0.3")
    assert [(each.node, each.bind, each.zone) for each in third] == [
        (f"10.0.0.3-{port}", "10.0.0.3", "10.0.0.3") for port in (7001, 7002)
    ]
    (topology,) = {Topology.from_config(each) for each in first + third}
    assert [len({topology.node(node).host for node in shard.replicas}) for shard in topology.shards] == [3] * 6
    assert len({shard.replicas[0] for shard in topology.shards}) == 6


def test_a_joining_machine_keeps_its_settings_for_later_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RESPKV_CLUSTER_SECRET", "5f" * 32)
    configs = init(tmp_path, "--processes", "2", "--join", "10.0.0.1:6379", "--host", "10.0.0.4")
    assert [(each.node, each.join) for each in configs] == [
        ("10.0.0.4-7001", "10.0.0.1:6379,10.0.0.4:7002"),
        ("10.0.0.4-7002", "10.0.0.1:6379,10.0.0.4:7001"),
    ]
    monkeypatch.delenv("RESPKV_CLUSTER_SECRET")
    assert init(tmp_path) == configs


def test_a_sole_founder_rejoins_the_processes_that_have_joined_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    init(tmp_path, "--processes", "1")
    first, second = init(tmp_path, "--processes", "2")
    grown = ClusterMap.initial(Topology.from_config(second))
    assert (first.join, missing_join(first, grown.topology)) == ("", "")
    monkeypatch.setattr(machine, "changed_map", lambda _directory: grown)
    assert [each.join for each in init(tmp_path)] == ["127.0.0.1:7002", "127.0.0.1:7001"]


def test_later_runs_add_processes_but_never_drop_one(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    configs = init(tmp_path, "--processes", "2")
    assert init(tmp_path, "--processes", "2") == init(tmp_path, "--processes", "auto") == configs
    assert capsys.readouterr().err == ""
    shutil.rmtree(tmp_path / "node-2")
    for flags in (("--processes", "1"), ("--shards", "5")):
        assert main(["cluster", str(tmp_path), "--init-only", *flags]) == 1
    assert init(tmp_path) == configs
    errors = capsys.readouterr().err
    assert "--processes is ignored: this directory holds 2 processes, not 1" in errors
    assert "--shards is ignored" in errors
    grown = init(tmp_path, "--processes", "3")
    assert [(bool(each.join), each.read_cache_bytes) for each in grown] == [(i == 2, 32 << 20) for i in range(3)]


def test_a_removed_process_is_not_recreated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    founding = Topology.from_config(init(tmp_path, "--processes", "3", "--shards", "1")[0])
    shrunk = ClusterMap(founding="", topology=founding.with_nodes(founding.nodes[::2]), removed=("n2",))
    monkeypatch.setattr(machine, "changed_map", lambda _directory: shrunk)
    shutil.rmtree(tmp_path / "node-2")
    configs = init(tmp_path, "--processes", "3")
    assert [(each.node, each.read_cache_bytes) for each in configs] == [("n1", 48 << 20), ("n3", 48 << 20)]


@pytest.mark.parametrize(
    ("flags", "error"),
    [
        ("--processes 0", "--processes: must be auto or an integer from 1 to 100"),
        ("--processes 2 --nodes 2", "--nodes: does not apply"),
        ("--shared-port 6379", "--shared-port: requires --processes"),
        ("--processes 2 --shared-port 7002", "process 2 needs port 7002, which is the shared-port"),
        ("--processes 2 --replicas 3", "3 replicas need at least 3 nodes"),
        (f"--processes 2 --hosts {HOSTS}", "--host: must name this machine"),
        (f"--processes auto --hosts {HOSTS} --host 10.0.0.1", "cannot be auto"),
        (f"--processes 2 --hosts {HOSTS} --host 10.0.0.1", "RESPKV_CLUSTER_SECRET: must be set"),
        ("--processes 2 --hosts a,a --host a", "--hosts: must list each machine once"),
        ("--processes 2 --join a:1", "--host: is required with --join"),
        ("--processes 2 --join a:x --host b", "--join: must be HOST:PORT"),
        ("--processes 2 --join a:1 --host b --shards 2", "cannot be combined with --join"),
    ],
)
def test_invalid_flags_write_nothing(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], flags: str, error: str
) -> None:
    assert main(["cluster", str(tmp_path), "--init-only", *flags.split()]) == 2
    assert error in capsys.readouterr().err
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("setting", ['unixsocket = "s"', 'dir = "d"', "metrics-port = 7002", "peer-port = 9000"])
def test_settings_that_processes_cannot_share_are_refused(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], setting: str
) -> None:
    init(tmp_path, "--processes", "2")
    add_settings(tmp_path, setting)
    assert main(["cluster", str(tmp_path), "--init-only"]) == 2
    assert setting.split(maxsplit=1)[0] in capsys.readouterr().err


def test_a_directory_of_ordinary_nodes_is_left_unchanged(tmp_path: Path) -> None:
    configs = init(tmp_path)
    assert main(["cluster", str(tmp_path), "--init-only", "--processes", "2"]) == 2
    assert init(tmp_path) == configs


def test_a_second_supervisor_is_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    fd = os.open(tmp_path, os.O_RDONLY)
    fcntl.flock(fd, fcntl.LOCK_EX)
    status = main(["cluster", str(tmp_path), "--init-only", "--processes", "2"])
    os.close(fd)
    assert status == 2
    assert "another `respkv cluster` is running" in capsys.readouterr().err


def test_a_shared_port_in_use_is_reported_before_anything_starts(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    port = free_ports(3)
    with socket.create_server(("127.0.0.1", port), reuse_port=True):
        flags = ["--processes", "2", "--shared-port", str(port), "--port", str(port + 1)]
        assert main(["cluster", str(tmp_path), *flags]) == 2
    assert f"another server listens on 127.0.0.1:{port}" in capsys.readouterr().err
    assert not list(tmp_path.iterdir())


def test_the_backoff_doubles_up_to_a_limit_and_resets_after_a_stable_run() -> None:
    backoff, delays_s = Backoff(), []
    for runtime_s in (1, 1, 1, 1, 1, 1, 1, 1, STABLE_S, 1):
        backoff.started(1000)
        backoff.failed(1000 + runtime_s)
        delays_s.append(backoff.delay_s)
    assert delays_s == [0.5, 1, 2, 4, 8, 16, BACKOFF_MAX_S, BACKOFF_MAX_S, 0.5, 1]


@pytest.mark.parametrize(
    ("status", "last_line", "is_removed", "restarts"),
    [
        (0, "node_stopped", False, True),
        (1, "node_failed", False, True),
        (1, "node_cannot_start cause=wrong_directory", False, False),
        (1, '{"event": "node_cannot_start", "cause": "wrong_directory"}', False, False),
        (2, "respkv: aclfile: no such file", False, False),
        (0, "node_stopped", True, False),
    ],
)
def test_which_exits_cause_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, status: int, last_line: str, is_removed: bool, restarts: bool
) -> None:
    port = free_ports(2)
    (config,) = init(tmp_path, "--processes", "1", "--shared-port", str(port), "--port", str(port + 1))
    removal = ClusterMap(founding="", topology=Topology.from_config(config), removed=("n1",)) if is_removed else None
    starts = []

    def command(directory: Path) -> list[str]:
        starts.append(directory)
        return [sys.executable, "-S", "-c", f"print({last_line!r}); raise SystemExit({status})"]

    monkeypatch.setattr(supervisor, "node_command", command)
    monkeypatch.setattr(supervisor, "changed_map", lambda _directory: removal)
    time = ManualTime()
    running = MachineSupervisor({config.dir: config}, config, (), {}, DEFAULT_TUNABLES, time.clock)
    (process,) = running._processes
    running._start(process)
    wait_until(lambda: running._poll_nodes() or process.child is None)
    time.advance(BACKOFF_MAX_S)
    running._poll_nodes()
    running._shut_down()
    assert len(starts) == 1 + restarts


@pytest.mark.parametrize(("second", "kills"), [(signal.SIGTERM, False), (signal.SIGINT, True), (signal.SIGQUIT, True)])
def test_which_second_signal_kills_the_nodes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, second: int, kills: bool
) -> None:
    port = free_ports(2)
    (config,) = init(tmp_path, "--processes", "1", "--shared-port", str(port), "--port", str(port + 1))
    running = MachineSupervisor({config.dir: config}, config, (), {}, DEFAULT_TUNABLES, ManualTime().clock)

    def poll() -> int | None:
        signal.raise_signal(second)
        return 0 if child.poll.call_count > 2 else None

    def start(process: supervisor.Process) -> None:
        process.child = child
        signal.raise_signal(signal.SIGTERM)

    child = Mock(poll=Mock(side_effect=poll), wait=lambda: 0)
    monkeypatch.setattr(running, "_start", start)
    before = signal.getsignal(second)
    assert running.run() == int(kills)
    assert [call.args[0] for call in child.send_signal.call_args_list] == [signal.SIGTERM] + [signal.SIGKILL] * kills
    assert signal.getsignal(second) is before


def test_a_signal_may_interrupt_the_handler_of_another(tmp_path: Path) -> None:
    """A signal to the process group of `make run` arrives twice, because make passes it on."""
    port = free_ports(2)
    (config,) = init(tmp_path, "--processes", "1", "--shared-port", str(port), "--port", str(port + 1))
    running = MachineSupervisor({config.dir: config}, config, (), {}, DEFAULT_TUNABLES, ManualTime().clock)

    def signal_at_every_call() -> None:
        sys.setprofile(lambda *_: running._on_signal(signal.SIGTERM))
        running._on_signal(signal.SIGTERM)
        sys.setprofile(None)

    thread = threading.Thread(target=signal_at_every_call, daemon=True)
    thread.start()
    thread.join(10)
    assert not thread.is_alive()
    assert running._watch()
