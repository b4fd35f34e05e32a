"""Runs redis-py's test suite against respkv.

    python -m tests.compat.suites.redis_py --checkout DIRECTORY --python FILE [--protocol 2] [--cluster [--nodes 3]]

This repository contains no redis-py code. DIRECTORY holds its source, and FILE is the Python interpreter of an
environment with its test dependencies (pytest, pytest-asyncio, pytest-timeout, numpy, pybreaker, aiohttp, xxhash,
hiredis, opentelemetry-sdk ...). Some tests depend on the topology of redis-py's own runs, so it is reproduced: a node's
standalone view on port 6379 and, with `--cluster`, six nodes from port 16379 up, three leaders and three followers.
With fewer `--nodes`, no node is only a follower.

`--modules` runs the tests of Redis's modules instead, by default those of the JSON commands. They also need ujson.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import tempfile
from contextlib import ExitStack
from pathlib import Path

from tests.compat.suites.report import Outcome, missing, save, scripts, show
from tests.compat.suites.tcl import FAST, known_commands
from tests.support.cluster import CLUSTER_PORT_OFFSET, free_ports, running_cluster, running_redis

FILES = [
    "test_commands.py", "test_cluster.py", "test_cluster_transaction.py", "test_pipeline.py", "test_pubsub.py",
    "test_hash.py", "test_scripting.py", "test_function.py", "test_lock.py", "test_monitor.py", "test_encoding.py",
    "test_connection.py", "test_connection_pool.py", "test_connect.py", "test_cache.py", "test_command_parser.py",
    "test_helpers.py", "test_multiprocessing.py", "test_keyspace_notifications.py", "test_credentials.py",
    "test_retry.py",
]  # fmt: skip
ASYNCIO_FILES = [
    "test_commands.py", "test_cluster.py", "test_cluster_transaction.py", "test_pipeline.py", "test_pubsub.py",
    "test_hash.py", "test_scripting.py", "test_lock.py", "test_monitor.py", "test_encoding.py", "test_connection.py",
    "test_connection_pool.py", "test_connect.py", "test_cwe_404.py", "test_keyspace_notifications.py", "test_retry.py",
]  # fmt: skip
MODULE_FILES = ["test_json.py", "test_asyncio/test_json.py"]
PORT = 6379
CLUSTER_PORT = 16379
# TLS tests need their own server. Replica tests need replicas that reject writes.
MARKS = "not ssl and not replica and not cp_integration and not multidb_integration and not {}"


def run(asked: argparse.Namespace, port: int, nodes: int, log: Path) -> list[Outcome]:
    """Runs all files in one pytest process and writes its output to `log`."""
    checkout = asked.checkout.resolve()
    rows = log.with_suffix(".jsonl").resolve()  # pytest runs in a different working directory
    rows.unlink(missing_ok=True)
    command = [asked.python, "-m", "pytest", "-q", "-p", "redis_py_plugin", "-p", "no:cacheprovider", "--tb=line"]
    command += ["--timeout", "300", "--redis-url", f"redis://127.0.0.1:{port}/0", "--protocol", asked.protocol]
    command += ["--redis-mod-url", f"redis://127.0.0.1:{port}/0", "--redis-cluster-nodes", str(nodes)]
    marks = MARKS.format("onlynoncluster" if asked.cluster else "onlycluster")
    command += ["-m", marks if asked.modules else f"not redismod and {marks}"]
    command += ["-k", "not Sentinel and not SSL"]  # these tests have no marker
    command += ["--select-as", asked.select_as] if asked.select_as else []
    command += ["--continue-on-collection-errors", *asked.pytest]
    core_files = [*FILES, *(f"test_asyncio/{file}" for file in ASYNCIO_FILES)]
    files = asked.files or (MODULE_FILES if asked.modules else core_files)
    command += [f"tests/{file}" for file in files if (checkout / "tests" / file).exists()]
    path = os.pathsep.join([str(checkout), str(Path(__file__).parent)])
    with log.open("wb") as output:
        subprocess.run(
            command, cwd=checkout, stdin=subprocess.DEVNULL, stdout=output, stderr=output,
            env=os.environ | {"PYTHONPATH": path, "SUITE_OUTCOMES": str(rows)},
        )  # fmt: skip
    known = known_commands(port)
    found: dict[str, Outcome] = {}
    for row in map(json.loads, rows.read_text().splitlines()):
        file, _, name = row["name"].partition("::")
        sent = row["sent"]
        found[row["name"]] = Outcome(file, name, row["status"], row["message"], missing(sent, known), scripts(sent))
    return list(found.values())


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--checkout", type=Path, required=True, help="checkout of redis-py")
    parser.add_argument("--python", required=True, help="Python interpreter that runs its tests")
    parser.add_argument("--protocol", choices=["2", "3"], default="3")
    parser.add_argument("--cluster", action="store_true", help="run the cluster tests")
    parser.add_argument("--modules", action="store_true", help="run the tests of modules")
    parser.add_argument("--nodes", type=int, default=6, help="number of nodes, with --cluster")
    parser.add_argument("--redis", action="store_true", help="run against a real redis-server, for comparison")
    parser.add_argument("--shards", type=int, default=3)
    parser.add_argument("--port", type=int, default=PORT, help="port of the standalone node, with --modules")
    parser.add_argument("--select-as", metavar="VERSION", help="select the tests as for this version of Redis")
    parser.add_argument("--set", action="append", default=[], metavar="NAME=VALUE", help="respkv option to set")
    parser.add_argument("--pytest", action="append", default=[], help="extra argument for pytest")
    parser.add_argument("--output", type=Path, default=Path("redis-py.json"), help="write all outcomes to this file")
    parser.add_argument("files", nargs="*", metavar="FILE", help="test files, such as test_commands.py")
    asked = parser.parse_args()
    if asked.port != PORT and not asked.modules:
        parser.error(f"--port needs --modules, because other tests always connect to port {PORT}")
    log = asked.output.with_suffix(".log")
    with tempfile.TemporaryDirectory(prefix="respkv-suite-") as name:
        if asked.redis:
            with running_redis(Path(name)) as port:
                outcomes = run(asked, port, 1, log)
        else:
            options = FAST | dict(option.split("=", 1) for option in asked.set)
            with ExitStack() as stack:
                port = asked.port
                own = options | {"PEER_PORT": str(free_ports(1))}  # the default one is the cluster's first port
                plain = stack.enter_context(running_cluster(Path(name, "plain"), 1, asked.shards, port=port, **own))
                nodes = plain.nodes
                if asked.cluster:
                    shape = {"nodes": asked.nodes, "replicas": asked.nodes, "port": CLUSTER_PORT - CLUSTER_PORT_OFFSET}
                    cluster = stack.enter_context(
                        running_cluster(Path(name, "cluster"), shards=asked.shards, **shape, **options)
                    )
                    cluster.wait_preferred_leaders()
                    nodes, port = cluster.nodes, CLUSTER_PORT
                outcomes = run(asked, port, len(nodes), log)
                for node in nodes:
                    if "Traceback" in node.log():
                        outcomes.append(Outcome("respkv", f"log of {node.name}", "failed", node.log()[-3000:]))
    save(outcomes, asked.output)
    view = "cluster" if asked.cluster else "plain"
    show(outcomes, f"redis-py's suite, {view}, RESP{asked.protocol}", messages=False)
    print(f"\nwhat pytest wrote: {log}; messages: {asked.output}")


if __name__ == "__main__":
    main()
