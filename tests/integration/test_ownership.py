"""Commands that root runs on the data directory of another user leave nothing there that belongs to root."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from respkv.config import load
from respkv.server import preflight
from tests.support.cluster import ROOT, START_S, environment, running_cluster, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]

USER, GROUP = 1, 2
OTHER_ENGINE = {"bitcask": "rocksdb", "rocksdb": "bitcask"}

# Runs `respkv ARGUMENTS`, and kills it just before its first rename, when a new file is complete.
KILLED = """
import signal, sys
from respkv.cli import main
sys.addaudithook(lambda event, args: event == "os.rename" and ".pyc" not in str(args) and signal.raise_signal(9))
main(sys.argv[1:])
"""


def run(*words: str | Path, status: int = 0) -> str:
    program = ("-c", KILLED) if status == -signal.SIGKILL else ("-m", "respkv")
    command = [sys.executable, *program, *map(str, words)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=START_S, cwd=ROOT, env=environment({}))
    assert done.returncode == status, done.stdout + done.stderr
    return done.stdout + done.stderr


def give(directory: Path, uid: int = USER) -> Path:
    for path in (directory, *directory.rglob("*")):
        os.chown(path, uid, GROUP)
    return directory


def owners(directory: Path) -> set[tuple[int, int]]:
    return {(path.lstat().st_uid, path.lstat().st_gid) for path in directory.rglob("*")}


@pytest.fixture(scope="module")
def killed(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """The directories of a killed cluster, by the engine of the node."""
    with running_cluster(tmp_path_factory.mktemp("cluster"), nodes=2, shards=2, start=False) as cluster:
        for node, engine in zip(cluster.nodes, OTHER_ENGINE, strict=True):
            node.options["ENGINE"] = engine
        cluster.start()
        cluster["n1"].call("MSET", "a", "1", "b", "2")
        cluster.wait_settled()
        cluster.kill_all()
    return {engine: node.directory for node, engine in zip(cluster.nodes, OTHER_ENGINE, strict=True)}


@pytest.fixture
def nodes(killed: dict[str, Path], tmp_path: Path) -> dict[str, Path]:
    """Copies that belong to `USER`, who cannot enter their parent, as under systemd's DynamicUser."""
    tmp_path.chmod(0o700)
    return {engine: give(Path(shutil.copytree(path, tmp_path / engine))) for engine, path in killed.items()}


@pytest.mark.sample(1)
@pytest.mark.parametrize("engine", OTHER_ENGINE)
@pytest.mark.parametrize("command", ["recover", "convert"])
def test_files_belong_to_the_owner_also_after_a_kill(nodes: dict[str, Path], engine: str, command: str) -> None:
    node = nodes[engine]
    (node / "journal" / "lock").unlink()
    words = (command, node, *(["--yes"] if command == "recover" else ["--to", OTHER_ENGINE[engine]]))
    for status in (-signal.SIGKILL, 0):
        run(*words, status=status)
        assert owners(node) == {(USER, GROUP)}
    run("check", node)
    assert owners(node) == {(USER, GROUP)}


def test_survivors_of_different_users_keep_their_owners(nodes: dict[str, Path]) -> None:
    give(nodes["rocksdb"], USER + 1)
    run("recover", *nodes.values(), "--yes")
    assert [owners(node) for node in nodes.values()] == [{(USER, GROUP)}, {(USER + 1, GROUP)}]


def test_the_journal_names_the_owner_of_a_volume_that_belongs_to_root(nodes: dict[str, Path]) -> None:
    node = nodes["bitcask"]
    os.chown(node, 0, 0)
    run("recover", node, "--yes")
    assert owners(node) == {(USER, GROUP)}


def test_only_the_nodes_own_files_are_taken_from_root(nodes: dict[str, Path], tmp_path: Path) -> None:
    node, outside, summary = nodes["bitcask"], tmp_path / "outside", tmp_path / "summary"
    outside.touch()
    (node / "journal" / "symbolic").symlink_to(outside)
    (node / "journal" / "hard").hardlink_to(outside)
    left = [node / "journal", node / "journal" / "manifest", node / "shards"]
    for path in (*left, node / "respkv.toml"):
        os.chown(path, 0, 0)
    run("recover", node, "--save-summary", summary)
    assert {path.stat().st_uid for path in left} == {USER}
    assert {path.stat().st_uid for path in (outside, node / "respkv.toml")} == {0}


def test_a_summary_is_saved_where_only_root_may_write(nodes: dict[str, Path], tmp_path: Path) -> None:
    run("recover", nodes["rocksdb"], "--save-summary", tmp_path / "summary")
    assert (tmp_path / "summary").stat().st_uid == 0
    assert owners(nodes["rocksdb"]) == {(USER, GROUP)}


@pytest.mark.parametrize("flags", [(), ("--processes", "2")])
def test_generated_configuration_files_belong_to_the_owner(tmp_path: Path, flags: tuple[str, ...]) -> None:
    run("cluster", give(tmp_path), "--init-only", *flags)
    assert (tmp_path / "node-2" / "respkv.toml").exists()
    assert owners(tmp_path) == {(USER, GROUP)}


def test_a_request_to_reset_the_users_belongs_to_the_owner(nodes: dict[str, Path]) -> None:
    node, request = nodes["bitcask"], nodes["bitcask"] / "reset-users"
    with subprocess.Popen([sys.executable, "-c", "input()", "respkv"], stdin=subprocess.PIPE) as silent_node:
        (node / "respkv.pid").write_text(str(silent_node.pid))
        with subprocess.Popen([sys.executable, "-m", "respkv", "reset-users", node], env=environment({})) as command:
            try:
                wait_until(request.exists)
            finally:
                command.kill()
                silent_node.kill()
    assert owners(node) == {(USER, GROUP)}


def test_a_node_that_root_runs_in_another_users_directory_warns(tmp_path: Path) -> None:
    config = load(environ={}, flags={"dir": str(tmp_path)})
    assert "dir" not in preflight.warnings(config)
    give(tmp_path)
    assert "run it as that user" in preflight.warnings(config)["dir"]
