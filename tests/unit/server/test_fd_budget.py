"""Tests how a node divides its file descriptor limit between data files and clients."""

from __future__ import annotations

import os
import resource
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import pytest

from respkv.config import Config, ConfigError, Live, load
from respkv.net.pending import PENDING_MAX, PENDING_MIN
from respkv.server.limits import fd_budget
from respkv.server.limits.fd_budget import CLIENTS_MIN, SPARES, FdReserveDisk
from respkv.server.limits.maxclients import ConnectionLimit


@pytest.fixture
def config(monkeypatch: pytest.MonkeyPatch) -> Config:
    """Returns the configuration of a single node with a limit of 1000 descriptors."""
    monkeypatch.setattr(fd_budget, "allowed", lambda: 1000)
    return load(environ={}, flags={})


def test_maxclients_leaves_descriptors_for_nodes_that_have_joined(config: Config) -> None:
    live, nodes = Live(config), ["n1"]
    limit = ConnectionLimit(live, [], nodes.__len__)
    alone = live.config.maxclients
    nodes += ["n2", "n3"]
    limit.poll()
    assert live.config.maxclients < alone - 2


def test_maxclients_follows_free_descriptors_up_to_the_configured_value(config: Config) -> None:
    live = Live(config)
    live.guard(lambda _config: pytest.fail("nobody has asked for anything") if not asked else None)
    asked = False
    replica: Any = SimpleNamespace(engine=SimpleNamespace(file_count=0), handle=MagicMock())
    places = ConnectionLimit(live, [replica])
    most = live.config.maxclients
    assert 500 < most < 1000
    for replica.engine.file_count, expected in ((100, most - 100), (5000, CLIENTS_MIN), (50, most - 50)):
        places.poll()
        assert live.config.maxclients == expected
    assert not live.changed  # otherwise CONFIG REWRITE would persist the adjusted value
    asked = True
    with pytest.raises(ConfigError, match=f"number of clients, try with {most - 50}$"):
        live.set({"maxclients": str(most)})
    live.set({"maxclients": "300"})
    asked = False
    for replica.engine.file_count, expected in ((0, 300), (900, CLIENTS_MIN), (0, 300)):
        places.poll()
        assert live.config.maxclients == expected
    assert live.changed == {"maxclients"}


def test_descriptors_are_reserved_for_peers_and_snapshots(config: Config) -> None:
    cluster = {"cluster-nodes": "n1=127.0.0.1:7001,n2=127.0.0.1:7002", "cluster-secret": "s", "node": "n1"}
    several = load(environ={}, flags=cluster)
    assert fd_budget.clients_max(several, 0) < fd_budget.clients_max(config, 0) - 100
    assert fd_budget.clients_max(several, 50) < fd_budget.clients_max(several, 0) - 100


@pytest.mark.parametrize("flags", [{"metrics-port": "9121"}, {"cluster-secret": "s"}])
def test_the_metrics_and_peer_ports_take_their_connections_from_the_budget(
    config: Config, flags: dict[str, str]
) -> None:
    listening = load(environ={}, flags=flags)
    assert fd_budget.pending_max(listening, 0) == PENDING_MAX
    assert fd_budget.clients_max(listening, 0) <= fd_budget.clients_max(config, 0) - PENDING_MAX
    assert PENDING_MIN < fd_budget.pending_max(listening, 700) < PENDING_MAX
    assert fd_budget.pending_max(listening, 5000) == PENDING_MIN


def test_startup_fails_if_the_descriptor_limit_leaves_no_room_for_clients(
    config: Config, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    config = load(environ={}, flags={"dir": str(tmp_path)})
    monkeypatch.setattr(fd_budget, "allowed", lambda: 100)
    with pytest.raises(ConfigError) as refused:
        fd_budget.check(config)
    start, _, least = str(refused.value).rpartition(" ")
    assert start == "ulimit -n: 100 is not enough for the server to start, increase it to at least"
    monkeypatch.setattr(fd_budget, "allowed", lambda: int(least))
    fd_budget.check(config)
    assert fd_budget.has_capacity(config, 0)
    (tmp_path / "shard-0").mkdir()
    (tmp_path / "shard-0" / "000001.0.data").touch()
    fd_budget.check(config)  # a node that ran with this limit must be able to restart
    assert not fd_budget.has_capacity(config, 1)


@contextmanager
def no_descriptor_left() -> Iterator[None]:
    """Exhausts the process's descriptors, so that a file can be opened only after another is closed."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    highest = max(int(entry.name) for entry in Path("/proc/self/fd").iterdir())
    resource.setrlimit(resource.RLIMIT_NOFILE, (highest + 1, hard))
    taken = []
    try:
        while True:
            taken.append(os.open(os.devnull, os.O_RDONLY))
    except OSError:
        yield
    finally:
        for fd in taken:
            os.close(fd)
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def test_spare_descriptors_let_files_be_opened_at_the_limit(tmp_path: Path) -> None:
    used = []
    disk = FdReserveDisk(lambda: used.append(1))
    opened = []
    with no_descriptor_left():
        for number in range(SPARES - 1):
            opened.append(disk.create(tmp_path / str(number)))
        disk.sync_dir(tmp_path)
        opened.append(disk.open(tmp_path / "0"))  # reuses the descriptor that sync_dir released
        assert len(used) == SPARES
        with pytest.raises(OSError, match="Too many open files"):
            disk.create(tmp_path / "one more")
        assert disk.refill() == SPARES
        os.close(opened.pop())
        assert disk.refill() == SPARES - 1
    assert disk.refill() == 0
    disk.release()
    for fd in opened:
        os.close(fd)
