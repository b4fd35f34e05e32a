"""Tests that a forked node behaves like one that was started as a program."""

from __future__ import annotations

import signal
import sys
from pathlib import Path

import pytest

from respkv.cli.process import running_pid
from tests.support.cluster import START_S, NodeProcess, free_ports, wait_until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux forks nodes")


@pytest.mark.parametrize("is_forked", [True, False])
def test_a_node_has_its_own_settings_log_and_exit_status(is_forked, tmp_path, monkeypatch):
    if not is_forked:
        monkeypatch.setenv("PYTHONPATH", str(tmp_path))  # only a new interpreter reads it
    node = NodeProcess(tmp_path, "n1", free_ports(1), {"MAXCLIENTS": "77"})
    node.arguments = ["--dir", str(tmp_path / "data"), "--port", str(node.port)]
    node.start()
    try:
        assert wait_until(lambda: node.call("CONFIG", "GET", "maxclients")) == [b"maxclients", b"77"]
        assert f"process_id:{node.pid}\r\n".encode() in node.call("INFO", "server")
        assert ("support.fork_server" in Path(f"/proc/{node.pid}/cmdline").read_text()) == is_forked
        assert running_pid(tmp_path / "data") == node.pid
        node.freeze()
    finally:
        node.kill()
    assert node.process.returncode == -signal.SIGKILL  # `Popen` reports 0 for a process that is not its child

    node.options["MAXCLIENTS"] = "many"
    node.start()
    assert node.process.wait(START_S) == 2
    assert "RESPKV_MAXCLIENTS" in node.log().splitlines()[-1]
