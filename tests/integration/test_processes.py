"""`respkv cluster --processes` with real nodes: the shared port, restarts, and adoption after a killed supervisor."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from respkv.admin.client import Client, ClientError, parse_info
from respkv.cli.backup import run_forget
from respkv.cli.process import running_pid
from respkv.system import platform
from tests.support.cluster import (
    ROOT,
    START_S,
    STOP_S,
    environment,
    free_ports,
    running_cluster,
    wait_until,
)
from tests.support.recovery import KEYS, write_keys
from tests.support.supervisor import PASSWORD, SUPERVISOR, Start, connect

pytestmark = pytest.mark.slow


def connect_to_both(stack: ExitStack, port: int) -> list[Client]:
    """Connects to the shared `port` until it has a connection to each of two processes."""
    clients: dict[str, Client] = {}

    def has_both() -> bool:
        with ExitStack() as attempt:
            client = attempt.enter_context(connect(port))
            if clients.setdefault(parse_info(client.text("INFO", "respkv"))["node"], client) is client:
                stack.push(attempt.pop_all())
        return len(clients) == 2

    wait_until(has_both, "both processes accept connections")
    return list(clients.values())


def test_the_data_of_a_single_node_is_refused_in_place_and_served_as_node_1(
    tmp_path: Path, start_supervisor: Start
) -> None:
    with running_cluster(tmp_path / "single", nodes=1, shards=3) as single:
        [node] = single.nodes
        write_keys(node, KEYS)
        single.stop()
    (node.directory / "respkv.toml").unlink()
    old, data, port = node.directory.rename(tmp_path / "respkv-data"), tmp_path / "data", free_ports(3)
    flags = ("--processes", "2", "--shared-port", str(port), "--port", str(port + 1))
    refused = subprocess.run(
        [*SUPERVISOR, old, *flags], capture_output=True, text=True, cwd=ROOT, timeout=START_S, check=False
    )
    assert (refused.returncode, "move it to NEW/node-1" in refused.stderr) == (2, True)
    data.mkdir()
    old.rename(data / "node-1")
    start_supervisor(data, *flags)
    with ExitStack() as stack:
        assert [client.call("DBSIZE") for client in connect_to_both(stack, port)] == [len(KEYS)] * 2


def test_two_processes_serve_one_port_and_survive_kills(tmp_path: Path, start_supervisor: Start) -> None:
    port, data = free_ports(3), tmp_path / "data"
    flags = ("--processes", "2", "--shared-port", str(port), "--port", str(port + 1))
    first_supervisor = start_supervisor(data, *flags)
    keys = [f"key{number}" for number in range(20)]
    with ExitStack() as stack:
        one, other = connect_to_both(stack, port)
        for key in keys:
            one.call("SET", key, key)
        assert other.call("DBSIZE") == len(keys)
        assert other.call("CONFIG", "GET", "maxmemory") == [b"maxmemory", b"%d" % (512 << 20)]
        ids = [str(client.call("CLIENT", "ID")) for client in (one, other)]
        assert {int(each) % 2 for each in ids} == {0, 1}
        assert other.call("CLIENT", "KILL", "ID", ids[0], "SKIPME", "no") == 0
        with pytest.raises(ClientError, match="does not exist"):
            other.call("CLIENT", "TRACKING", "ON", "REDIRECT", ids[0])
        for command in (("CONFIG", "SET", "timeout", "1000"), ("SHUTDOWN",)):
            with pytest.raises(ClientError, match="own port"):
                one.call(*command)
    with connect(port + 1) as own:
        assert own.call("CONFIG", "SET", "timeout", "1000") == b"OK"
    assert run_forget(f"redis://:{PASSWORD}@127.0.0.1:{port}") == 0

    first_supervisor.kill()
    first_supervisor.wait(STOP_S)
    second_supervisor = start_supervisor(data, *flags)
    assert data.with_suffix(".out").read_text().count("adopted") == 2
    pid = running_pid(data / "node-2")
    assert pid is not None
    os.kill(pid, signal.SIGKILL)
    wait_until(lambda: running_pid(data / "node-2") not in (None, pid), "the process is restarted")
    with ExitStack() as stack:
        for client in connect_to_both(stack, port):
            assert [client.text("GET", key) for key in keys] == keys

    second_supervisor.terminate()
    assert second_supervisor.wait(STOP_S) == 0
    assert not any(map(running_pid, data.glob("node-*")))
    assert not platform.tcp_listeners(port)

    for old, new in (("node-1", "swap"), ("node-2", "node-1"), ("swap", "node-2")):
        (data / old).rename(data / new)
    command = [sys.executable, "-m", "respkv", "cluster", str(data)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=START_S, cwd=ROOT, env=environment({}))
    assert (done.returncode, done.stdout.count("is not restarted")) == (1, 2), done.stdout


def test_a_machine_joins_and_serves_through_its_own_shared_port(tmp_path: Path, start_supervisor: Start) -> None:
    port = free_ports(5)
    start_supervisor(tmp_path / "first", "--processes", "1", "--shared-port", str(port), "--port", str(port + 1))
    with connect(port) as client:
        client.call("SET", "key", "value")
    flags = ("--shared-port", str(port + 2), "--port", str(port + 3), "--host", "127.0.0.1")
    start_supervisor(tmp_path / "second", "--processes", "2", "--join", f"127.0.0.1:{port}", *flags)
    with ExitStack() as stack:
        assert [client.text("GET", "key") for client in connect_to_both(stack, port + 2)] == ["value"] * 2
