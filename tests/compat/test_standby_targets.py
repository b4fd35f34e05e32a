"""`respkv restore --follow` with the targets and the mistakes of real deployments."""

import json
import subprocess
import sys
from contextlib import ExitStack
from urllib.request import urlopen

import pytest
import redis

from respkv.admin.backup.directory import DirectoryDestination
from tests.support.archiving import archiving
from tests.support.certificates import Authority
from tests.support.cluster import ROOT, STOP_S, environment, free_ports, running_redis, wait_until
from tests.support.wire import HOST


@pytest.fixture
def follow(single, tmp_path):
    """Starts a follower of the archive of `single`."""

    def start(url, *flags):
        words = [sys.executable, "-m", "respkv", "restore", str(tmp_path / "archive"), "--follow", "--url", url, *flags]
        process = subprocess.Popen(words, env=environment({}), stderr=subprocess.PIPE, text=True, cwd=ROOT)
        stack.callback(stack.enter_context(process).kill)
        return process

    single.call("SET", "key", "1")
    with archiving(DirectoryDestination(tmp_path / "archive", creates=True), single) as archiver, ExitStack() as stack:
        archiver.wait()
        yield start


def error_of(process):
    text = process.communicate(timeout=STOP_S)[1]
    assert process.returncode == 1, text
    return text


def test_a_restricted_user_follows_over_tls_until_the_target_lacks_a_type(single, follow, tmp_path):
    authority, tls_port, metrics_port = Authority(tmp_path), free_ports(1), free_ports(1)
    certificate, key = authority.issue("redis", "localhost")
    options = ("--tls-port", tls_port, "--tls-cert-file", certificate, "--tls-key-file", key, "--tls-ca-cert-file")
    flags = (*authority.tool_flags(), "--metrics-port", str(metrics_port))
    with running_redis(tmp_path, *map(str, options), str(authority.file)) as port, redis.Redis(HOST, port) as client:
        client.execute_command("ACL SETUSER u on >p ~* +@write +@transaction +get +exists +select +dbsize +scan +info")
        process = follow(f"rediss://u:p@localhost:{tls_port}", *flags)
        wait_until(lambda: client.get("key"), "the first copy has arrived")
        client.replicaof(HOST, free_ports(1))
        single.call("SET", "key", "2")
        wait_until(lambda: "errorstat_READONLY" in client.info("errorstats"), "a write is refused")
        client.replicaof("NO", "ONE")
        wait_until(lambda: client.get("key") == b"2", "the update has arrived")
        with urlopen(f"http://{HOST}:{metrics_port}/metrics") as response:
            assert 0 < float(response.read().rpartition(b"respkv_standby_lag_seconds ")[2]) < float("inf")
        with single.client() as source:
            source.pipeline().set("key", 3).execute_command("JSON.SET", "document", "$", "1").execute()
        assert "lacks a data type" in error_of(process)
        assert (client.get("key"), json.loads(client.get("respkv:standby"))["state"]) == (b"2", "failed")


def test_unsuitable_targets_are_refused_and_not_written(single, follow, tmp_path):
    single.call("ACL", "SETUSER", "u", "on", ">p", "~*", "+@all", "-info")
    assert "without INFO" in error_of(follow(f"redis://u:p@{HOST}:{single.port}", "--match", "none"))
    single.call("ACL", "DELUSER", "u")
    assert "the cluster that is archived" in error_of(follow(f"{HOST}:{single.port}", "--match", "none"))
    assert "for cluster clients" in error_of(follow(f"{HOST}:{single.port + 1000}"))
    with running_redis(tmp_path, "--maxmemory", "1gb", "--maxmemory-policy", "allkeys-lru") as port:
        assert "may evict keys" in error_of(follow(f"{HOST}:{port}"))
        with redis.Redis(HOST, port) as client:
            client.pipeline().config_set("maxmemory", 0).set("own", 1).execute()
            assert "is not empty" in error_of(follow(f"{HOST}:{port}"))
            assert (client.keys(), single.call("DBSIZE")) == ([b"own"], 1)
