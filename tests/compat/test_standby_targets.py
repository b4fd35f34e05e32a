"""`respkv restore --follow` with the targets, destinations and mistakes of real deployments."""

from __future__ import annotations

import json
from urllib.request import urlopen

import pytest
import redis

from respkv import cli
from respkv.admin.backup.directory import DirectoryDestination
from respkv.admin.backup.opening import open_destination
from tests.compat.followers import following, output_of
from tests.support.archiving import archiving
from tests.support.certificates import Authority
from tests.support.cluster import free_ports, running_redis, wait_until
from tests.support.running import stable_cluster
from tests.support.s3_mock import S3Mock
from tests.support.wire import HOST


@pytest.fixture
def archiver(single, tmp_path):
    single.call("SET", "key", "1")
    with archiving(DirectoryDestination(tmp_path / "archive", creates=True), single) as archiver:
        archiver.wait()
        yield archiver


def wait_for(process, client, value):
    def has_arrived():
        return process.poll() is not None or client.get("key") == value

    wait_until(has_arrived, "the key has arrived")
    assert process.poll() is None, process.stdout.read()


def test_a_restricted_user_follows_over_tls_through_a_read_only_period(single, archiver, tmp_path):
    authority, tls_port, metrics_port = Authority(tmp_path), free_ports(1), free_ports(1)
    certificate, key = authority.issue("redis", "localhost")
    options = ("--tls-port", tls_port, "--tls-cert-file", certificate, "--tls-key-file", key, "--tls-ca-cert-file")
    flags = (*authority.tool_flags(), "--metrics-port", str(metrics_port))
    with running_redis(tmp_path, *map(str, options), str(authority.file)) as port, redis.Redis(HOST, port) as client:
        rules = "~* +@write +@transaction +get +exists +select +dbsize +scan +info"
        client.execute_command(f"ACL SETUSER follower on >secret {rules}")
        with following(archiver.destination, f"rediss://follower:secret@localhost:{tls_port}", *flags) as process:
            wait_for(process, client, b"1")
            client.replicaof(HOST, free_ports(1))
            single.call("SET", "key", "2")
            wait_until(lambda: "errorstat_READONLY" in client.info("errorstats"), "a write is refused")
            client.replicaof("NO", "ONE")
            wait_for(process, client, b"2")
            with urlopen(f"http://{HOST}:{metrics_port}/metrics") as response:
                assert 0 < float(response.read().rpartition(b"respkv_standby_lag_seconds ")[2]) < float("inf")
            process.terminate()
            assert "READONLY" in output_of(process, 0)
        assert json.loads(client.get("respkv:standby"))["state"] == "stopped"


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("commands", "remedy"),
    [
        (["HSET hash f v", "HEXPIRE hash 1000 FIELDS 1 f"], "lacks a data type"),
        (["JSON.SET document $ 1"], "lacks a data type"),
        (["SELECT 2", "SET key 1", "SELECT 0"], "raise the target's `databases` option"),
    ],
)
def test_nothing_of_an_update_is_applied_if_the_target_cannot_take_it(single, archiver, tmp_path, commands, remedy):
    with running_redis(tmp_path, "--databases", "2") as port, redis.Redis(HOST, port) as client:
        if remedy == "lacks a data type" and commands[-1].split()[0].lower() in client.command():
            pytest.skip("this Redis has the type")
        with following(archiver.destination, f"{HOST}:{port}") as process, single.client() as source:
            wait_for(process, client, b"1")
            transaction = source.pipeline().set("key", 2)
            for command in commands:
                transaction.execute_command(*command.split())
            transaction.execute()
            assert remedy in output_of(process, 1)
        assert (client.get("key"), client.dbsize()) == (b"1", 2)
        assert json.loads(client.get("respkv:standby"))["state"] == "failed"


def test_unsuitable_targets_are_refused_and_not_written(single, archiver, tmp_path):
    def refusal(url, *flags):
        with following(archiver.destination, url, *flags) as process:
            return output_of(process, 1)

    single.call("ACL", "SETUSER", "blind", "on", ">secret", "~*", "+@all", "-info")
    assert "the cluster that is archived" in refusal(f"{HOST}:{single.port}", "--match", "none")
    assert "INFO" in refusal(f"redis://blind:secret@{HOST}:{single.port}", "--match", "none")
    single.call("ACL", "DELUSER", "blind")
    assert single.call("DBSIZE") == 1
    with running_redis(tmp_path, "--maxmemory", "1gb", "--maxmemory-policy", "allkeys-lru") as port:
        assert "may evict keys" in refusal(f"{HOST}:{port}")
        with redis.Redis(HOST, port) as client:
            client.pipeline().config_set("maxmemory", 0).set("own", 1).execute()
            assert "is not empty" in refusal(f"{HOST}:{port}")
            assert client.keys() == [b"own"]
    assert "for cluster clients" in refusal(f"{HOST}:{single.port + 1000}")


@pytest.mark.parametrize("flag", ["--at=now", "--before-flush", "--keep-existing", "--replace", "--users"])
def test_flags_that_contradict_following_are_refused(flag, tmp_path, capsys):
    assert cli.main(["restore", str(tmp_path), "--follow", "--url", f"{HOST}:{free_ports(1)}", flag]) == 2
    assert "takes none of" in capsys.readouterr().err


@pytest.mark.parametrize("flag", ["--metrics-port=9122", "--log-format=json", "--resync"])
def test_flags_of_the_follower_are_refused_without_it(flag, tmp_path, capsys):
    assert cli.main(["restore", str(tmp_path), "--to", str(tmp_path / "file"), flag]) == 2
    assert "need --follow" in capsys.readouterr().err


@pytest.mark.campaign
def test_a_new_timeline_stops_the_follower_and_the_remedy_works(tmp_path, monkeypatch):
    """The archive is in S3, which fails some requests."""
    with S3Mock() as store, stable_cluster(tmp_path, 1, 2) as cluster, running_redis(tmp_path) as port:
        for name, value in store.variables.items():
            monkeypatch.setenv(name, value)
        node, client, url = cluster["n1"], redis.Redis(HOST, port), store.url("archive")
        node.call("SET", "key", "1")
        with archiving(destination := open_destination(url, creates=True), node) as archiver:
            archiver.wait()
        with following(url, f"{HOST}:{port}", variables=store.variables) as process:
            wait_for(process, client, b"1")
            node.call("BACKUP", "FORGET")
            node.call("SET", "key", "2")
            cluster.change("shard", "remove", "1")
            with archiving(destination, node) as archiver:
                archiver.wait()
            assert "timeline 2 has begun" in output_of(process, 1)
        assert (client.get("key"), json.loads(client.get("respkv:standby"))["state"]) == (b"1", "failed")
        client.set("surplus", 1)
        store.fail_randomly(0.1, seed=1)
        with client, following(url, f"{HOST}:{port}", "--resync", variables=store.variables) as process:
            wait_for(process, client, b"2")
            assert not client.exists("surplus")


def test_evictions_are_a_difference_even_if_the_policy_is_reset(archiver, tmp_path):
    with running_redis(tmp_path) as port, redis.Redis(HOST, port) as client:
        with following(archiver.destination, f"{HOST}:{port}", "--match", "key") as process:
            wait_for(process, client, b"1")
            evicting = client.pipeline(transaction=False).set("unselected", 1, ex=9999)
            evicting.config_set("maxmemory-policy", "volatile-lru", "maxmemory", 1).config_set("maxmemory", 0).execute()
            process.terminate()
            assert "it has evicted 1 key" in output_of(process, 1)
        assert not json.loads(client.get("respkv:standby"))["is_consistent"]
