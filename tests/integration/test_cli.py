"""Tests the command line: its output, its exit statuses and its one-line error messages."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from respkv import __version__
from respkv.admin.overview import NodeStatus
from respkv.cli import main, status
from respkv.config import load, options
from respkv.raft.journal import Journal
from respkv.storage.bitcask.bitcask import Bitcask
from respkv.storage.record import Columns
from tests.support import fake_node
from tests.support.cluster import free_ports, wait_until

FAKE = str(Path(fake_node.__file__))


@pytest.fixture(autouse=True)
def _processes_find_respkv(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[2]))


def test_version_flag_prints_the_version(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--version"]) == 0
    assert capsys.readouterr().out.strip() == f"respkv {__version__}"


@pytest.mark.parametrize("command", ["server", "cluster", "status", "check", "keyslot"])
def test_help_of_each_command_has_an_example(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([command, "--help"]) == 0
    shown = capsys.readouterr().out
    assert f"    respkv {command}" in shown
    assert main(["--help"]) == 0
    assert command in capsys.readouterr().out


def test_server_help_lists_every_option(capsys: pytest.CaptureFixture[str]) -> None:
    main(["server", "--help"])
    shown = capsys.readouterr().out
    assert all(option.flag + " " in shown for option in options().values())


def test_server_help_shows_choices_and_defaults_in_valid_syntax() -> None:
    command = [sys.executable, "-m", "respkv", "server", "--help"]
    shown = subprocess.check_output(command, env=os.environ | {"COLUMNS": "300"}, text=True)
    assert "Minimum level that is logged. [choices: debug, info, warning, error] [default: info]" in shown
    three_nodes = {"RESPKV_CLUSTER_NODES": "n1=a:6379,n2=b:6379,n3=c:6379", "RESPKV_CLUSTER_SECRET": "5f" * 32}
    for name, option in options().items():
        line = next(line for line in shown.splitlines() if f" {option.flag} " in line)
        environ = three_nodes if name == "cluster.replicas" else {}
        for default in re.findall(r"\[default: (.*)\]", line):
            assert load(environ=environ, flags={option.flag[2:]: default}) == load(environ=environ), name


@pytest.mark.parametrize(
    ("argv", "names"),
    [
        (["server", "--prot", "1"], "--prot"),
        (["server", "--port"], "--port"),
        (["server", "--port", "x"], "--port: argument couldn't be parsed into an integer"),
        (["server", "--port", "1", "--port", "2"], "--port"),
        (["server", "--config", "/does/not/exist"], "/does/not/exist: no such file or directory"),
        (["server", "extra"], "extra: no such file or directory"),
        (["server", "--port", "1", "extra"], "unexpected argument 'extra'"),
        (["server", "--save", "", "--prot", "1"], "--prot: unknown option"),
        (["server", "--replicaof", "localhost", "1"], "--replicaof: respkv cannot be a replica"),
        (["server", "--log-file", "/does/not/exist"], "log-file: /does/not/exist: No such file or directory"),
        (["serve"], "serve"),
        (["cluster"], "DIR"),
        (["cluster", "DIR", "--nodes", "x"], "--nodes"),
        (["cluster", "DIR", "--nodes", "0"], "--nodes: must be an integer from 1 to 100, not 0"),
        (["cluster", "DIR", "--replicas", "4"], "--replicas: 4 replicas need at least 4 nodes, not 3"),
        (["cluster", "DIR", "--port", "60000"], "--port: must be an integer from 1 to 55533, not 60000"),
        (
            ["cluster", "DIR", "--hosts", "a,b"],
            "--hosts: must be one address or one for each of the 3 nodes, not 'a,b'",
        ),
        (["cluster", "DIR", "--hosts", ""], "--hosts: must be one address or one for each of the 3 nodes, not ''"),
        (["cluster", "", "--init-only"], "DIR: must not be empty"),
        (["check", ""], "DIR: must not be empty"),
        (["export", "", "--url", "127.0.0.1:1"], "FILE: must not be empty"),
        (["import", "", "--url", "127.0.0.1:1"], "SOURCE: must not be empty"),
        (["cluster", "DIR", "--hosts", "a b"], "--hosts: must be a host name or address, not 'a b'"),
        (["status", "--url", "http://x"], "--url: must look like redis://"),
        (["status", "--url", "redis://x:99999"], "--url: must look like redis://"),
        (["keyslot"], "KEY"),
        (["check", "DIR"], "DIR: no such directory"),
        (["check", "."], "not a node's directory"),
    ],
)
def test_usage_errors_print_one_line_and_exit_with_status_2(
    argv: list[str], names: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    assert main(argv) == 2
    shown = capsys.readouterr()
    assert shown.out == ""
    assert shown.err.count("\n") == 1
    assert shown.err.startswith("respkv: ")
    assert names in shown.err
    assert list(tmp_path.rglob("*.toml")) == []


def test_python_m_respkv_runs_the_cli() -> None:
    done = subprocess.run([sys.executable, "-m", "respkv", "keyslot", "foo"], capture_output=True, text=True)
    assert (done.returncode, done.stdout, done.stderr) == (0, "slot 12182\n", "")


def test_keyslot_honours_hash_tags(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["keyslot", "{foo}.bar"]) == 0
    assert capsys.readouterr().out == "slot 12182\n"


def test_an_unreachable_server_gives_exit_status_1(capsys: pytest.CaptureFixture[str]) -> None:
    port = free_ports(1)
    assert main(["keyslot", "foo", "--url", f"localhost:{port}"]) == 1
    line = f"respkv: cannot connect to localhost:{port}: Connection refused\n"
    assert capsys.readouterr() == ("", line)
    assert main(["status", "--url", f"localhost:{port}"]) == 1
    assert capsys.readouterr() == ("", line)


def test_status_fails_when_a_node_responds_but_is_partitioned(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    leader = NodeStatus("a:1", "n1", shards={0: {"role": "leader"}})
    cut = NodeStatus("b:1", "n2", info={"not_ready_reason": "cut off"}, shards={0: {"role": "follower"}})
    monkeypatch.setattr(status, "gather", lambda _first: [leader, cut])
    assert main(["status"]) == 1
    assert "n2: cut off" in capsys.readouterr().out
    assert main(["status", "--json"]) == 1
    assert '"not_ready": "cut off"' in capsys.readouterr().out


def test_status_shows_the_release_of_each_node(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    releases = {"n1": "0.8.0", "n2": "0.7.0", "n3": "0.8.0"}
    nodes = [NodeStatus(f"{name}:1", name, info={"respkv_version": each}) for name, each in releases.items()]
    monkeypatch.setattr(status, "gather", lambda _first: [*nodes, NodeStatus("n4:1", "n4", "cannot connect")])
    main(["status"])
    assert "\nrespkv 0.8.0 on n1, n3\nrespkv 0.7.0 on n2\nn4: " in capsys.readouterr().out


def test_status_shows_full_addresses_and_the_state_of_unreachable_nodes(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    here = NodeStatus("[fe80::1]:7001", "n1", info={"connected_clients": "1"}, shards={0: {"role": "leader"}})
    name = f"{'x' * 60}.example.org:7002"
    away = NodeStatus(name, name, f"cannot connect to {name}: Connection refused")
    shut = NodeStatus("10.0.0.3:7003", "n3", "NOAUTH Authentication required.", refuses=True)
    monkeypatch.setattr(status, "gather", lambda _first: [here, away, shut])
    assert main(["status"]) == 1
    rows = [[cell.strip() for cell in line.split("│")[1:4]] for line in capsys.readouterr().out.splitlines()]
    assert ["n1", "[fe80::1]:7001", "up"] in rows
    assert [name, name, "down"] in rows
    assert ["n3", "10.0.0.3:7003", "refuses"] in rows


def test_check_refuses_the_directory_of_a_running_node(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "journal").mkdir()
    argv = [sys.executable, "-c", "print(flush=True); input() # respkv"]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as node:
        assert node.stdout is not None
        node.stdout.readline()  # until it prints, the child may not have completed exec
        (tmp_path / "respkv.pid").write_text(f"{node.pid}\n")
        assert main(["check", str(tmp_path)]) == 2
        node.communicate()
    assert f"in use by process {node.pid}" in capsys.readouterr().err


def test_check_on_a_cluster_directory_suggests_the_node_directories(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "node-1").mkdir()
    assert main(["check", str(tmp_path)]) == 2
    assert f"check {tmp_path / 'node-1'}" in capsys.readouterr().err


def test_cluster_init_writes_an_owner_only_config_file_per_node(tmp_path: Path) -> None:
    data = tmp_path / "data"
    assert main(["cluster", str(data), "--init-only", "--port", "7101", "--shards", "5"]) == 0
    files = sorted(data.rglob("*"))
    assert [str(file.relative_to(data)) for file in files if file.is_file()] == [
        f"node-{i}/respkv.toml" for i in (1, 2, 3)
    ]
    configs = [load(data / f"node-{i}" / "respkv.toml", {}) for i in (1, 2, 3)]
    assert all((data / f"node-{i}" / "respkv.toml").stat().st_mode & 0o777 == 0o600 for i in (1, 2, 3))
    assert [(c.node, c.port, c.cluster_port, c.peer_port) for c in configs] == [
        (f"n{i}", 7100 + i, 8100 + i, 17100 + i) for i in (1, 2, 3)
    ]
    assert [config.dir for config in configs] == [data / f"node-{i}" for i in (1, 2, 3)]
    assert len({config.cluster for config in configs}) == 1
    assert (configs[0].cluster.shards, configs[0].cluster.replicas) == (5, 3)
    assert len(configs[0].cluster.secret) == 64


@pytest.mark.parametrize(("flags", "reported"), [
    (["--hosts", "10.0.0.1"], True), (["--hosts", "127.0.0.1,10.0.0.1,10.0.0.2"], True), ([], False),
    (["--hosts", "127.0.0.2"], False),
])  # fmt: skip
def test_a_cluster_on_external_addresses_warns_about_a_missing_password(
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    flags: list[str],
    reported: bool,
) -> None:
    assert main(["cluster", str(tmp_path / "data"), "--init-only", *flags]) == 0
    assert ("set requirepass" in capsys.readouterr().err) == reported
    monkeypatch.setenv("RESPKV_REQUIREPASS", "secret")
    assert main(["cluster", str(tmp_path / "data"), "--init-only"]) == 0
    assert "set requirepass" not in capsys.readouterr().err


def test_config_warnings_are_printed_once_for_the_whole_cluster(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RESPKV_TIMEUOT", "5")
    assert main(["cluster", str(tmp_path / "data"), "--init-only"]) == 0
    line = "respkv: environment: unknown variables are ignored: RESPKV_TIMEUOT (did you mean RESPKV_TIMEOUT?)\n"
    assert capsys.readouterr().err == line


def test_a_trailing_carriage_return_in_dir_is_stripped_unless_that_directory_exists(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    argv = ["cluster", f"{tmp_path}/data\r", "--init-only"]
    assert main(argv) == 0
    assert [path.name for path in tmp_path.iterdir()] == ["data"]
    (tmp_path / "data").rename(tmp_path / "data\r")
    assert main(argv) == 0
    assert [path.name for path in tmp_path.iterdir()] == ["data\r"]
    assert "DIR: " in capsys.readouterr().err


@pytest.mark.slow
def test_the_server_logs_config_warnings(tmp_path: Path) -> None:
    environ = os.environ | {"RESPKV_TIMEUOT": "5", "RESPKV_PORT": "tcp://10.0.0.1:6379", "RESPKV_CONFIG": "none"}
    (tmp_path / "respkv.toml").write_text('aclfile = "none"\n')  # makes startup fail
    command = [sys.executable, "-m", "respkv", "server", "--config", str(tmp_path / "respkv.toml")]
    done = subprocess.run([*command, "--log-format", "json"], env=environ, capture_output=True, text=True)
    event, refusal = done.stderr.splitlines()
    assert json.loads(event) | {"timestamp": ""} == {
        "event": "config_remark",
        "option": "environment",
        "reason": "unknown variables are ignored: RESPKV_TIMEUOT (did you mean RESPKV_TIMEOUT?)",
        "level": "warning",
        "timestamp": "",
    }
    assert refusal.startswith("respkv: aclfile: ")


def test_later_runs_keep_the_existing_config_and_report_ignored_flags(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    argv = ["cluster", str(tmp_path), "--init-only"]
    assert main(argv) == 0
    before = [file.read_bytes() for file in sorted(tmp_path.rglob("*.toml"))]
    hosts, others = ",".join(["127.0.0.1"] * 3), ",".join(["127.0.0.2"] * 3)
    assert main([*argv, "--nodes", "5", "--port", "7001", "--hosts", "127.0.0.2"]) == 1
    assert [file.read_bytes() for file in sorted(tmp_path.rglob("*.toml"))] == before
    assert capsys.readouterr().err.splitlines() == [
        "respkv: --nodes is ignored: this directory holds a cluster with 3, not 5",
        f"respkv: --hosts is ignored: this directory holds a cluster with {hosts}, not {others}",
    ]


def test_a_missing_node_config_file_is_recreated(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    argv = ["cluster", str(tmp_path), "--init-only"]
    main(argv)
    file = tmp_path / "node-2" / "respkv.toml"
    before = file.read_bytes()
    file.unlink()
    assert main(argv) == 0
    assert file.read_bytes() == before
    assert f"{file} was missing" in capsys.readouterr().out


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Callable[..., subprocess.Popen[str]]]:
    """Starts `respkv cluster` with stub nodes in a subprocess whose output goes to tmp_path/out."""
    started: list[subprocess.Popen[str]] = []
    code = (
        "import sys; from respkv.cli import main, supervisor\n"
        f"supervisor.node_command = lambda d: [sys.executable, {FAKE!r}, str(d / 'respkv.toml')]\n"
        "sys.exit(main(sys.argv[1:]))"
    )

    def run(*argv: str) -> subprocess.Popen[str]:
        with (tmp_path / "out").open("w") as out:
            process = subprocess.Popen([sys.executable, "-c", code, *argv], stdout=out, stderr=out, text=True)
        started.append(process)
        return process

    yield run
    for process in started:
        if process.poll() is None:
            process.terminate()
            process.wait(30)


def test_the_supervisor_starts_nodes_reports_changes_and_stops_them(
    tmp_path: Path, start: Callable[..., subprocess.Popen[str]], capsys: pytest.CaptureFixture[str]
) -> None:
    port = free_ports(3)
    data = tmp_path / "data"

    def wait_for_output(text: str) -> None:
        wait_until(lambda: text in (tmp_path / "out").read_text())

    process = start("cluster", str(data), "--port", str(port), "--shards", "3")
    wait_for_output("Ctrl-C stops the nodes")
    for text in (
        f"redis-cli -p {port}\n",
        f"redis-cli -c -p {port + 1000}\n",
        f"port={port}, decode",
        "3 nodes, 3 shards",
        "A hash tag keeps keys together",
    ):
        wait_for_output(text)

    url = f"redis://localhost:{port + 1}"
    assert main(["status", "--url", url]) == 0
    assert "leader" in capsys.readouterr().out
    assert main(["status", "--url", url, "--json"]) == 0
    reported = json.loads(capsys.readouterr().out)
    assert sorted(node["node"] for node in reported["nodes"]) == ["n1", "n2", "n3"]
    assert reported["leaders"] == {"0": "n1", "1": "n2", "2": "n3"}
    assert main(["keyslot", "foo", "--url", url]) == 0
    assert capsys.readouterr().out == f"slot 12182, shard 0, leader 127.0.0.1:{port}\n"

    (data / "leaders").write_text("1 n3\n")
    wait_for_output("shard 1: leader n2 -> n3")
    os.kill(int((data / "node-2" / "respkv.pid").read_text()), signal.SIGKILL)
    wait_for_output("n2 down: killed by SIGKILL")
    assert main(["status", "--url", f"redis://localhost:{port}"]) == 1
    shown = capsys.readouterr().out
    assert re.search(rf"n2 +│ 127.0.0.1:{port + 1} +│ down ", shown)
    assert shown.count(f"\nn2: cannot connect to 127.0.0.1:{port + 1}: Connection refused\n") == 1

    unsupervised = subprocess.Popen([sys.executable, FAKE, str(data / "node-2" / "respkv.toml")])
    try:
        wait_for_output(f"n2 up at 127.0.0.1:{port + 1} (process {unsupervised.pid}, not started here)")
        process.send_signal(signal.SIGINT)
        assert process.wait(30) == 0
        wait_for_output("n2 was not started here: left running")
        wait_for_output("stopped")
        assert unsupervised.poll() is None
    finally:
        unsupervised.terminate()
        unsupervised.wait(10)
    assert not (data / "node-1" / "respkv.pid").exists()
    assert (data / "node-1" / "respkv.log").exists()


@pytest.mark.slow
def test_the_supervisor_leaves_an_already_running_node_alone(
    tmp_path: Path, start: Callable[..., subprocess.Popen[str]]
) -> None:
    port = free_ports(2)
    data = tmp_path / "data"
    argv = ("cluster", str(data), "--nodes", "2", "--replicas", "1", "--port", str(port))
    assert main([*argv, "--init-only"]) == 0
    with subprocess.Popen([sys.executable, FAKE, str(data / "node-1" / "respkv.toml")]) as unsupervised:
        wait_until((data / "node-1" / "respkv.pid").exists)
        process = start(*argv)
        wait_until(lambda: "Ctrl-C stops the nodes that were started here." in (tmp_path / "out").read_text())
        assert (
            "n1 is already running" in (tmp_path / "out").read_text()
            or "already in use" in (tmp_path / "out").read_text()
        )
        process.terminate()
        assert process.wait(30) == 0
        assert unsupervised.poll() is None
        unsupervised.terminate()


@pytest.mark.slow
def test_a_supervisor_that_started_no_nodes_exits_after_the_last_node_does(
    tmp_path: Path, start: Callable[..., subprocess.Popen[str]]
) -> None:
    argv = ("cluster", str(tmp_path / "data"), "--nodes", "1", "--port", str(free_ports(1)))
    assert main([*argv, "--init-only"]) == 0
    with subprocess.Popen([sys.executable, FAKE, str(tmp_path / "data" / "node-1" / "respkv.toml")]) as unsupervised:
        wait_until((tmp_path / "data" / "node-1" / "respkv.pid").exists)
        process = start(*argv)
        wait_until(lambda: "Ctrl-C leaves them running" in (tmp_path / "out").read_text())
        unsupervised.terminate()
    assert process.wait(30) == 1
    assert "no node is running" in (tmp_path / "out").read_text()


@pytest.mark.slow
@pytest.mark.parametrize("who", ["another cluster", "another cluster with a password", "not a node"])
def test_another_server_at_a_node_address_is_not_mistaken_for_the_node(
    tmp_path: Path, start: Callable[..., subprocess.Popen[str]], who: str
) -> None:
    port = free_ports(1)
    flags = ("--nodes", "1", "--port", str(port))
    ours, other = tmp_path / "ours", tmp_path / "other"
    assert main(["cluster", str(ours), "--init-only", *flags]) == 0
    assert main(["cluster", str(other), "--init-only", *flags]) == 0
    file, reported = other / "node-1" / "respkv.toml", "node n1 of another cluster"
    if "password" in who:
        file.write_text(f'requirepass = "secret"\n{file.read_text()}')
        reported = "it replies only with NOAUTH"
    if who == "not a node":
        (other / "node-1" / "plain").touch()
        reported = "not a respkv node"
    with subprocess.Popen([sys.executable, FAKE, str(file)]) as other_process:
        try:
            wait_until((other / "node-1" / "respkv.pid").exists)
            assert start("cluster", str(ours), *flags).wait(30) == 1
        finally:
            other_process.terminate()
    out = (tmp_path / "out").read_text()
    assert f"n1: another server responds at 127.0.0.1:{port}: {reported}\n" in out
    assert "no node is running" in out
    assert "n1 up" not in out
    assert "ready" not in out.replace("already", "")


@pytest.mark.slow
def test_ctrl_c_during_the_shutdown_kills_a_node_that_does_not_stop(
    tmp_path: Path, start: Callable[..., subprocess.Popen[str]]
) -> None:
    data = tmp_path / "data"
    process = start("cluster", str(data), "--nodes", "1", "--port", str(free_ports(1)))
    wait_until(lambda: "Ctrl-C stops" in (tmp_path / "out").read_text())
    (data / "node-1" / "stubborn").touch()
    process.terminate()
    wait_until(lambda: "stopping n1" in (tmp_path / "out").read_text())
    process.send_signal(signal.SIGINT)
    assert process.wait(30) == 1
    assert "n1 did not stop in time: killed" in (tmp_path / "out").read_text()


@pytest.mark.slow
def test_the_supervisor_reports_the_cause_and_exits_when_all_nodes_fail(
    tmp_path: Path, start: Callable[..., subprocess.Popen[str]]
) -> None:
    data = tmp_path / "data"
    argv = ("cluster", str(data), "--nodes", "1", "--port", str(free_ports(1)))
    assert main([*argv, "--init-only"]) == 0
    (data / "node-1" / "broken").touch()
    assert start(*argv).wait(30) == 1
    out = (tmp_path / "out").read_text()
    assert "n1 down: exit status 1" in out
    assert "n1 last log line: it is broken" in out


@pytest.mark.slow
def test_check_finds_a_flipped_bit_and_names_the_file(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    Journal.open(tmp_path / "journal", [0]).close()
    shard = tmp_path / "shard-0"
    with Bitcask(shard) as cask:
        for i in range(100):
            cask.put(b"key%d" % i, b"value" * 10)
        cask.flush()
    assert main(["check", str(tmp_path)]) == 0
    assert "no corruption in 1 shard and the journal" in capsys.readouterr().out
    file = max(shard.iterdir(), key=lambda path: path.stat().st_size)
    content = bytearray(file.read_bytes())
    content[content.index(b"key3value") + 5] ^= 1
    file.write_bytes(content)
    assert main(["check", str(tmp_path)]) == 1
    out = capsys.readouterr().out
    assert out.startswith(f"{file} at ")
    assert f"{tmp_path}: 1 corrupt location in 1 shard and" in out


def test_check_refuses_a_locked_data_directory(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with Bitcask(tmp_path / "shard-0"):
        assert main(["check", str(tmp_path)]) == 2
    assert "in use" in capsys.readouterr().err


def test_check_does_not_report_crash_leftovers_as_corruption(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    Journal.open(tmp_path / "journal", [0]).close()
    with Bitcask(tmp_path / "shard-0") as cask:
        cask.put(b"key", b"value")
    (tmp_path / "shard-0" / "000009.0.data.tmp").write_bytes(b"begun")
    (tmp_path / "shard-0.incoming").mkdir()
    assert main(["check", str(tmp_path)]) == 0
    out = capsys.readouterr().out
    assert "leftover" in out
    assert "no corruption in 1 shard and the journal" in out


@pytest.mark.slow
def test_check_distinguishes_a_torn_write_from_corruption(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """A bad frame is a torn write unless a later record proves that it had been synced."""
    Journal.open(tmp_path / "journal", [0]).close()
    shard = tmp_path / "shard-0"
    for synced in (False, True):
        with Bitcask(shard) as cask:
            cask.put(b"first", b"value")
            end = cask.files[-1].length
            cask.put(b"second", b"value")
            if synced:
                cask.flush()
                cask.put(b"third", b"value")
            else:
                cask.failed = True  # closes without marking the data as synced
        file = max(shard.glob("*.data"))
        content = bytearray(file.read_bytes())
        content[end + 60] ^= 1
        file.write_bytes(content)
        assert main(["check", str(tmp_path)]) == int(synced)
        kind = "corruption" if synced else "torn"
        assert f": {kind}: " in capsys.readouterr().out
        if not synced:
            with Bitcask(shard) as cask:
                assert (b"first" in cask, b"second" in cask) == (True, False)


@pytest.mark.slow
def test_check_detects_a_missing_journal_and_a_missing_or_stale_shard(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    journal = Journal.open(tmp_path / "journal", [0])
    for index in range(2, 10):
        journal.logs[0].add(b"\0", index, 1)
    journal.logs[0].trim(6)
    journal.close()
    with Bitcask(tmp_path / "shard-0") as cask:
        cask.append(6, 1, 1, Columns([], [], [], b""))
    assert main(["check", str(tmp_path)]) == 0
    shutil.rmtree(tmp_path / "shard-0")
    assert main(["check", str(tmp_path)]) == 1
    assert "holds entries up to 0, the journal begins after 6" in capsys.readouterr().out
    Bitcask(tmp_path / "shard-0").close()
    shutil.rmtree(tmp_path / "journal")
    assert main(["check", str(tmp_path)]) == 1
    assert "the journal's segments are missing" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.parametrize("command", ["import", "compare"])
def test_an_invalid_source_is_not_blamed_on_the_url_option(command: str) -> None:
    port = free_ports(1)
    argv = [sys.executable, "-m", "respkv", command, f"redis://:a#b@localhost:{port}", "--url", f"localhost:{port}"]
    result = subprocess.run(argv, capture_output=True, text=True, check=False)
    assert result.returncode == 2
    assert "SOURCE" in result.stderr
    assert "--url" not in result.stderr
