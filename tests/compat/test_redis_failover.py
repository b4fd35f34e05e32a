"""`import`, `compare` and a standby find the master of Redis servers or Sentinels, and follow its failover."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from respkv.admin.backup.directory import DirectoryDestination
from respkv.admin.client import as_dict
from respkv.admin.master import Master
from respkv.admin.sentinels import SentinelOptions, is_sentinel
from respkv.admin.transfer.live.following import Following
from respkv.admin.transfer.live.replication import Replication
from respkv.admin.transfer.source import CannotContinue
from respkv.cli import compare as comparing
from respkv.cli import live_import, main
from respkv.constants.tunables import Tunables
from tests.compat.followers import following, output_of
from tests.compat.import_sources import PROGRAMS, WAIT_S, Connection, Sources, compare
from tests.support.archiving import archiving
from tests.support.certificates import Authority
from tests.support.cluster import free_ports, wait_until
from tests.support.running import respkv
from tests.support.wire import HOST

pytestmark = pytest.mark.slow


@pytest.fixture
def sources(tmp_path: Path) -> Iterator[Sources]:
    with Sources(tmp_path) as sources:
        yield sources


@pytest.fixture
def target(tmp_path: Path) -> Iterator[Connection]:
    with respkv(tmp_path) as port, Connection(port) as connection:
        yield connection


def monitor(master: Connection, name: str = "app") -> str:
    return f"sentinel monitor {name} {HOST} {master.port} 1"


def monitored_pair(sources: Sources) -> tuple[Connection, Connection, Connection]:
    """Returns a master that never learns that it is deposed, its replica and their Sentinel."""
    old = sources.server()
    new = sources.replica(old)
    old("ACL", "SETUSER", "default", "-slaveof", "-replicaof")
    sentinel = sources.sentinel(monitor(old))
    # By default, each stall of 2 s puts a Sentinel into TILT mode, which suspends its failovers for 30 s.
    sentinel("SENTINEL", "DEBUG", "TILT-TRIGGER", WAIT_S * 1000)
    return old, new, sentinel


def fail_over(sources: Sources, sentinel: Connection, new: Connection) -> Connection:
    """Returns another connection to the new master, because the Sentinel closes its clients."""

    def has_failed_over() -> bool:
        record = as_dict(sentinel("SENTINEL", "MASTER", "app"))
        if int(record[b"port"]) != new.port and b"failover_in_progress" not in record[b"flags"]:
            sentinel("SENTINEL", "FAILOVER", "app")  # it aborts an attempt if the replica is slow to answer
        return int(sentinel("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "app")[1]) == new.port

    wait_until(has_failed_over, "the failover", WAIT_S)
    return sources.enter_context(Connection(new.port))


def send_signal(server: Connection, number: int) -> None:
    os.kill(int(server.info("server")["process_id"]), number)


def wait_for_key(server: Connection, key: str) -> None:
    wait_until(lambda: server("EXISTS", key), f"the key {key}", WAIT_S)


@pytest.mark.parametrize("program", PROGRAMS)
def test_sentinels_have_their_own_login_and_may_monitor_several_masters(sources, target, monkeypatch, capsys, program):
    other, master = sources.server(), sources.server()
    master.checked([("SET", "key", 1), ("CONFIG", "SET", "requirepass", "data-secret")])
    sentinel = sources.sentinel(monitor(other, "other"), monitor(master), program=program, password="own-secret")
    monkeypatch.setenv("RESPKVCLI_SOURCE_AUTH", "data-secret")
    words = [f"redis://{HOST}:{free_ports(1)},{sentinel.url}", "--url", target.url]
    assert main(["import", *words, "--once"]) == 1
    assert "RESPKVCLI_SENTINEL_AUTH" in capsys.readouterr().err
    monkeypatch.setenv("RESPKVCLI_SENTINEL_AUTH", "own-secret")
    for flags in ([], ["--sentinel-master", "wrong"]):
        assert main(["import", *words, "--once", *flags]) == 1
        assert "it monitors 'app', 'other'" in capsys.readouterr().err
    words += "--sentinel-master", "app"
    assert (main(["compare", *words]), main(["import", *words, "--once"]), main(["compare", *words])) == (1, 0, 0)
    assert "secret" not in "".join(capsys.readouterr())


def test_a_wrong_password_for_the_master_is_not_blamed_on_the_sentinels(sources, target, monkeypatch, capsys):
    master = sources.server()
    master("CONFIG", "SET", "requirepass", "data-secret")
    monkeypatch.setenv("RESPKVCLI_SOURCE_AUTH", "wrong")
    for source in (master, sources.sentinel(monitor(master))):
        assert main(["import", source.url, "--once", "--url", target.url]) == 1
        error = capsys.readouterr().err
        assert "RESPKVCLI_SOURCE_AUTH" in error
        assert "RESPKVCLI_SENTINEL_AUTH" not in error


@pytest.mark.parametrize("program", ["redis", "valkey"])
def test_a_data_server_does_not_get_the_password_of_the_sentinels(sources, target, program):
    for server in (sources.server(program=program), target):
        server.checked([("CONFIG", "SET", "requirepass", "data-secret"), ("AUTH", "data-secret")])
        assert not is_sentinel(server.address, SentinelOptions(password="own-secret"))
        assert server("ACL", "LOG") == []


def test_sentinels_and_their_master_are_reached_over_tls(sources, target, tmp_path):
    authority, data_port, sentinel_port = Authority(tmp_path), free_ports(1), free_ports(1)
    certificate, key = authority.issue("redis", "localhost")
    tls = {"tls-cert-file": certificate, "tls-key-file": key, "tls-ca-cert-file": authority.file}
    master = sources.server("--tls-port", data_port, *(word for name in tls for word in (f"--{name}", tls[name])))
    master("SET", "key", 1)
    lines = [f"tls-port {sentinel_port}", "tls-replication yes", f"sentinel monitor app {HOST} {data_port} 1"]
    sources.sentinel(*lines, *(f"{name} {path}" for name, path in tls.items()))
    flags = *authority.tool_flags(), "--source-sni", "localhost"
    assert main(["import", f"rediss://{HOST}:{sentinel_port}", "--once", "--url", target.url, *flags]) == 0
    assert target("GET", "key") == b"1"


def test_an_import_leaves_a_deposed_master_and_undoes_the_writes_that_it_has_lost(sources, target):
    old, new, sentinel = monitored_pair(sources)
    old.checked([("SET", "count", 0), ("SET", "restored", 1)])
    importer = sources.importer(sentinel.url, target.url).following()
    old.checked([("INCR", "count")] * 10 + [("WAIT", 1, 0)])
    old("ACL", "SETUSER", "default", "-psync", "-sync")
    new("CLIENT", "KILL", "TYPE", "MASTER")
    old.checked([("MULTI",), ("INCR", "count"), ("DEL", "restored"), ("EXEC",), ("SELECT", 2), ("SET", "lost", 1)])
    wait_until(lambda: not target("EXISTS", "restored"), "the writes that only the import has", WAIT_S)
    new = fail_over(sources, sentinel, new)
    new.checked([("INCRBY", "count", 100)] * 10)
    output = importer.finish()
    assert "undoing 3 imported writes" in output
    assert (target("GET", "count"), compare(new.url, target.url)) == (b"1010", "no difference\n")

    old("ACL", "SETUSER", "default", "-@pubsub")  # so that no Sentinel tells it of the failover
    old("CLIENT", "KILL", "TYPE", "PUBSUB")
    stale = sources.sentinel(monitor(old))
    assert Master([stale.address]).locate().port == old.port
    assert Master([stale.address, sentinel.address]).locate().port == new.port
    assert "are masters" in compare(f"{old.url},{new.url}", target.url)


@pytest.mark.parametrize("fault", [signal.SIGKILL, pytest.param(signal.SIGSTOP, marks=pytest.mark.campaign)])
def test_an_import_continues_at_the_listed_replica_that_is_promoted(sources, target, fault):
    old = sources.server()
    new = sources.replica(old)
    importer = sources.importer(f"{new.url},{old.url}", target.url).following()
    old.checked([("INCR", "count"), ("WAIT", 1, 0)])
    send_signal(old, fault)
    new.checked([("REPLICAOF", "NO", "ONE"), ("INCR", "count")])
    importer.finish()
    assert target("GET", "count") == b"2"


def test_an_import_does_not_wait_for_ever_for_a_new_master_that_refuses_it(sources, monkeypatch):
    monkeypatch.setattr(live_import, "_COPY_TIMEOUT_S", 0)
    old = sources.server()
    new = sources.replica(old)
    new("ACL", "SETUSER", "default", "-psync")  # Redis does not replicate users
    old.checked([("SET", "key", 0), ("WAIT", 1, 0)])  # the stream to a new replica begins up to a second late
    master = Master([old.address, new.address])
    master.locate()
    with closing(Replication(master)) as replication, replication.snapshot, Following([], master_count=1) as following:
        following.add_master(replication)
        send_signal(old, signal.SIGKILL)
        new.checked([("REPLICAOF", "NO", "ONE"), ("SET", "key", 1)])
        wait_until(lambda: "NOPERM" in replication.link_error, "the refusal", WAIT_S)
        with pytest.raises(CannotContinue, match=f"cannot resume replication from {new.url}: NOPERM"):
            live_import.finish(following, [replication], {})


def test_an_import_fails_if_a_failover_discards_a_flush(sources, target):
    old = sources.server()
    new = sources.replica(old)
    old.checked([("SET", "key", 1), ("WAIT", 1, 0)])
    importer = sources.importer(f"{old.url},{new.url}", target.url).following()
    new("REPLICAOF", "NO", "ONE")
    old("FLUSHALL")
    wait_until(lambda: not target("EXISTS", "key"), "the flush", WAIT_S)
    send_signal(old, signal.SIGKILL)
    assert "has discarded FLUSHALL" in importer.ended(1)


def test_a_snapshot_is_taken_again_after_a_failover(sources, target):
    old = sources.server()
    new = sources.replica(old)
    old("CONFIG", "SET", "repl-diskless-sync-delay", 1000)
    importer = sources.importer(f"{old.url},{new.url}", target.url, "--once")
    wait_until(lambda: old.info("replication")["connected_slaves"] == "2", "the import's request", WAIT_S)
    send_signal(old, signal.SIGKILL)
    new.checked([("REPLICAOF", "NO", "ONE"), ("SET", "key", 1)])
    importer.ended()
    assert target("GET", "key") == b"1"


def test_a_comparison_is_repeated_after_a_failover(sources, target, monkeypatch, capsys):
    old, new, sentinel = monitored_pair(sources)
    differences = comparing.differences

    def interrupted(*arguments):
        monkeypatch.setattr(comparing, "differences", differences)
        fail_over(sources, sentinel, new)("SET", "later", 1)
        return differences(*arguments)

    monkeypatch.setattr(comparing, "differences", interrupted)
    assert main(["compare", sentinel.url, "--url", target.url]) == 1
    assert "later (database 0): only at the source" in capsys.readouterr().out
    assert not old("EXISTS", "later")


def test_a_sentinel_that_is_cut_off_from_the_majority_is_not_trusted(sources, target):
    master = sources.server()
    dead = (f"sentinel known-sentinel app {HOST} {free_ports(1)} {digit * 40}" for digit in "12")
    assert "may have missed a failover" in compare(sources.sentinel(monitor(master), *dead).url, target.url)


def test_a_replica_that_is_cut_off_is_not_trusted(sources, target, capsys):
    master = sources.server()
    replica = sources.replica(master)
    assert main(["compare", replica.url, "--url", target.url]) == 0
    replica("REPLICAOF", HOST, free_ports(1))
    master("SET", "key", 1)
    assert main(["compare", f"{replica.url},{master.url}", "--url", target.url]) == 1
    assert "only at the source" in capsys.readouterr().out
    for words in (["compare"], ["import", "--once"]):
        assert main([*words, replica.url, "--url", target.url]) == 1
        assert "cut off from the master" in capsys.readouterr().err
    assert main(["compare", replica.url, "--url", target.url, "--allow-incomplete"]) == 0


def test_a_replica_that_lags_is_not_trusted(sources, target):
    master = sources.server()
    replica = sources.replica(master)
    importer = sources.importer(replica.url, target.url).following()
    replica("CLIENT", "PAUSE", WAIT_S * 1000, "WRITE")
    master("SET", "key", 1)
    problems: list[str] = []
    Master([replica.address], tunables=Tunables(import_give_up_s=0)).require_current(problems.append)
    assert problems == [f"the replica {replica.url} has not caught up with its master"]
    wait_until(lambda: " B missing" in importer.output, "the import reports the replica's lag", WAIT_S)
    importer.process.send_signal(signal.SIGINT)
    replica("CLIENT", "UNPAUSE")
    importer.ended()
    assert target("GET", "key") == b"1"


def test_a_standby_leaves_a_deposed_master_and_repeats_the_writes_that_it_has_lost(sources, single, tmp_path):
    old, new, sentinel = monitored_pair(sources)
    single.call("SET", "first", "1")
    with archiving(DirectoryDestination(tmp_path / "archive", creates=True), single) as archiver:
        archiver.wait()
        with following(archiver.destination, sentinel.url) as process:
            wait_for_key(new, "first")
            old("ACL", "SETUSER", "default", "-psync", "-sync")
            old("CLIENT", "KILL", "TYPE", "REPLICA")
            single.call("SET", "lost", "1")
            wait_for_key(old, "lost")
            new = fail_over(sources, sentinel, new)
            wait_until(lambda: process.poll() is not None or new("EXISTS", "lost"), "the lost key", 30)
            process.terminate()
            assert "standby_failed_over" in output_of(process, 0)
        assert json.loads(new("GET", "respkv:standby"))["state"] == "stopped"
        assert main(["compare", f"{HOST}:{single.port}", "--url", sentinel.url]) == 0
