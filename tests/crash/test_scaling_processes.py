"""A machine that runs `respkv cluster --processes` gets another process, and a shard for it."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

from tests.support.cluster import ROOT, START_S, STOP_S, environment, free_ports, wait_until
from tests.support.supervisor import PASSWORD, Start, connect

KEYS = [b"key:%d" % number for number in range(500)]


def test_a_new_process_gets_a_shard_through_the_shared_port(tmp_path: Path, start_supervisor: Start) -> None:
    port, data = free_ports(3), tmp_path / "data"
    supervisor = start_supervisor(data, "--processes", "1", "--shared-port", str(port), "--port", str(port + 1))
    with connect(port) as client:
        client.call("MSET", *(word for key in KEYS for word in (key, key)))
    supervisor.terminate()
    assert supervisor.wait(STOP_S) == 0

    supervisor = start_supervisor(data, "--processes", "2")
    with connect(port + 1) as client:
        wait_until(lambda: b" on n2" in client.call("CLUSTER", "CHANGE", "PLAN", "ADD-SHARD", "1"), "n2 is connected")
    command = [
        sys.executable,
        "-m",
        "respkv",
        "shard",
        "add",
        "--yes",
        "--url",
        f"redis://:{PASSWORD}@127.0.0.1:{port}",
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=2 * START_S, cwd=ROOT, env=environment({}))
    assert done.returncode == 0, done.stderr
    supervisor.terminate()
    assert supervisor.wait(STOP_S) == 0

    start_supervisor(data)
    with connect(port) as client:
        shards = json.loads(client.call("CLUSTER", "CHANGE", "STATUS"))["shards"]
        assert [(shard["replicas"], shard["slots"]) for shard in shards] == [(["n1"], 8192), (["n2"], 8192)]
        assert client.call("MGET", *KEYS) == KEYS
