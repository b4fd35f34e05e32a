"""Pastes every command that a message suggests into a shell, where it must succeed against a real cluster."""

from __future__ import annotations

import os
import pty
import re
import shlex
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest
import redis

from respkv.reporting import suggestions
from tests.support.cluster import SMALL_FILES, START_S, TestCluster, environment, free_ports, wait_until
from tests.support.running import stable_cluster
from tests.support.source import suggestions_in_source

_FIELD = re.compile("<>|<path>|{}")
_PLACEHOLDER = re.compile(r"\b(DEST|DIR|FILE|FROM|HOST:PORT|N|NEW|NODE|OLD|SHARD|SOURCE|TO)\b(\.\.\.)?")


class Terminal:
    """Runs suggestions as a person would, who fills in the placeholders and confirms the plan."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.pasted: set[str] = set()

    @contextmanager
    def start(self, suggestion: str, *values: object, **options: str) -> Iterator[subprocess.Popen[str]]:
        """`values` replace the message's fields, and then the placeholders. `options` are those of a node."""
        self.pasted.add(suggestion)
        words = (shlex.join(map(str, value if isinstance(value, list) else [value])) for value in values)
        shown = suggestions.complete(f"`respkv {_FIELD.sub(lambda _: next(words), suggestion)}`").strip("`")
        line = _PLACEHOLDER.sub(lambda _: next(words), shown)
        keyboard, stdin = pty.openpty()
        os.write(keyboard, b"y\n")
        with subprocess.Popen(
            ["/bin/sh", "-c", f"exec {line}"], cwd=self._directory, env=environment(SMALL_FILES | options),
            stdin=stdin, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
        ) as process:  # fmt: skip
            try:
                yield process
            finally:
                process.terminate()
                os.close(keyboard)
                os.close(stdin)

    def run(self, suggestion: str, *values: object) -> str:
        with self.start(suggestion, *values) as process:
            output = process.communicate(timeout=START_S)[0]
        assert process.returncode == 0, f"{process.args}: {output}"
        return output

    def serve(self, suggestion: str, *values: object, until: str, **options: str) -> None:
        """Runs a command that does not end by itself, until it has printed `until`."""
        with self.start(suggestion, *values, **options) as process:
            lines = []
            for line in process.stdout:
                lines.append(line)
                if until in line:
                    return
        pytest.fail(f"{process.args}: {''.join(lines)}")


def inspect(terminal: Terminal) -> None:
    for suggestion in ("status", "top", "verify", "change status", "--version"):
        terminal.run(suggestion)
    for suggestion in ("convert --help", "node --help", "recover --help", "shard --help"):
        terminal.run(suggestion)
    with terminal.start("shell") as shell:
        wait_until(lambda: shell.stdout.read(1), "the shell has a prompt")


def unblock_clients(terminal: Terminal, cluster: TestCluster) -> None:
    with cluster["n2"].client() as client, ThreadPoolExecutor(1) as pool:
        client.function_load("#!lua name=l\nredis.register_function('f', function() while true do end end)")
        for kind, call in (("SCRIPT", ("EVAL", "while true do end", 0)), ("FUNCTION", ("FCALL", "f", 0))):
            script = pool.submit(client.execute_command, *call)
            wait_until(lambda: cluster["n1"].call("FUNCTION", "STATS")[1], "the script runs")
            terminal.run("shell <> KILL", kind)
            assert "killed" in str(script.exception())
        client.function_flush()
        client.client_pause(3_600_000, all=False)
        terminal.run("shell CLIENT UNPAUSE")
        assert cluster["n3"].call("SET", "a", "0") == b"OK"


def copy_data(terminal: Terminal, cluster: TestCluster, directory: Path, redis_port: int) -> None:
    cluster["n1"].call("SET", "a", "1")
    terminal.run("export", "first.rdb")
    terminal.run("export FILE", "second.rdb")
    cluster["n1"].call("DEL", "a")
    terminal.run("import <path>", directory / "first.rdb")
    with redis.Redis("127.0.0.1", redis_port) as client:
        client.flushall()
        client.function_flush()
        client.set("a", "1")
        terminal.run("compare", f"127.0.0.1:{redis_port}")
        cluster["n1"].call("DEL", "a")
        with terminal.start("import redis://HOST:PORT", f"127.0.0.1:{redis_port}") as importer:
            wait_until(lambda: cluster["n1"].call("GET", "a") or importer.poll(), "the key is imported")
            assert importer.poll() is None, importer.stdout.read()
    url = f"127.0.0.1:{cluster['n1'].port}"
    with terminal.start("backup run <> --url <>", "archive", url):
        wait_until(lambda: int(cluster["n1"].info().get("backup_restorable_time", 0)), "there is a backup")
    terminal.run("backup list", "archive")
    terminal.run("backup list DEST", "archive")
    terminal.run("backup forget")


def change_shards(terminal: Terminal, cluster: TestCluster) -> None:
    terminal.run("shard replicas", 1)
    wait_until(lambda: sum(bool(node.shards()) for node in cluster.nodes) == 1, "the other replicas are deleted")
    holder = next(node.name for node in cluster.nodes if node.shards())
    terminal.run("shard move", 0, holder, "n2" if holder == "n3" else "n3")
    terminal.run("shard replicas N", 2)
    terminal.run("shard replicas <>", 3)
    terminal.run("shard replicas 3")
    terminal.run("shard add")
    terminal.run("shard rebalance")
    terminal.run("shard remove", 1)
    terminal.run("change upgrade")
    terminal.run("change cancel")


def change_nodes(terminal: Terminal, cluster: TestCluster) -> None:
    for name, suggestion in (("n4", "server --join"), ("n5", "server --join HOST:PORT")):
        options = {"NODE": name, "DIR": name, "PORT": str(free_ports(1)), "CLUSTER_SECRET": cluster.secret}
        options |= cluster.options
        terminal.serve(suggestion, f"127.0.0.1:{cluster['n1'].port}", until="node_started", **options)
    wait_until(lambda: not cluster["n1"].is_connected_to("n5"), "n5 is down")
    terminal.run("change upgrade --dead NODE", "n5")
    for suggestion in ("node address", "node address <> <>", "node address <> HOST:PORT"):
        terminal.run(suggestion, "n5", f"127.0.0.1:{free_ports(1)}")
    terminal.run("node remove", "n4")
    terminal.run("node remove <>", "n5")
    cluster.join("n6")
    terminal.run("node replace", "n3", "n6")
    cluster.join("n7")
    terminal.run("node replace {} NEW", "n6", "n7")
    terminal.run("reset-users DIR", cluster["n1"].directory)


def use_directories(terminal: Terminal, cluster: TestCluster, directory: Path) -> None:
    cluster.stop()
    first = cluster["n1"].directory
    terminal.run("check <path>", first)
    terminal.run("<path> <path>", "check", first)
    terminal.run("convert <path> --to <path>", first, "bitcask")
    port = str(free_ports(1))
    terminal.serve("server --dir <path>", directory / "single", until="node_started", PORT=port)
    terminal.serve("server --config <path>", first / "respkv.toml", until="node_started")
    terminal.serve("cluster <path>", cluster.directory, until="respkv status")
    terminal.run("cluster NEW --processes auto", [directory / "machine", "--init-only"])  # its ports may be in use
    terminal.run("recover --rebuild-corrupt-shards", first)


@pytest.mark.campaign
def test_every_suggestion_succeeds_when_it_is_pasted(tmp_path: Path, redis_port: int) -> None:
    terminal = Terminal(tmp_path)
    with stable_cluster(tmp_path / "cluster", shards=1) as cluster, suggestions.command_line():
        suggestions.use_server(f"127.0.0.1:{cluster['n1'].port}", {})
        inspect(terminal)
        unblock_clients(terminal, cluster)
        copy_data(terminal, cluster, tmp_path, redis_port)
        change_shards(terminal, cluster)
        change_nodes(terminal, cluster)
        use_directories(terminal, cluster, tmp_path)
    assert suggestions_in_source() <= terminal.pasted
