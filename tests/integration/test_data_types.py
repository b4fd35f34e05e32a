"""Takes a small and a large value of every data type through everything that stores or copies values."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from respkv import cli
from respkv.acl.standby import POSITION_KEY
from respkv.admin.backup.catalog import Catalog
from respkv.admin.backup.directory import DirectoryDestination
from respkv.admin.backup.objects import Archive
from respkv.admin.backup.restoring import RestoreScope
from respkv.admin.client import Address
from respkv.admin.standby.follower import ArchiveFollower
from respkv.admin.transfer.pipeline import Pipeline
from respkv.keyspace.collections.data_types import DATA_TYPES
from tests.support.archiving import archiving, now_us
from tests.support.running import respkv, stable_cluster
from tests.support.type_samples import SAMPLES, commands
from tests.support.wire import HOST, Wire

SMALL, LARGE = 3, 600  # items; the tools split a value above 1 MiB
KEYS = {f"{{b}}{each.name}:{count}": (code, count) for code, each in DATA_TYPES.items() for count in (SMALL, LARGE)}


def send(port: int, *lines: str) -> list[Any]:
    with Wire(port) as wire:
        replies = wire.pipeline(*lines)
    assert not [reply for reply in replies if isinstance(reply, Exception)]
    return replies


def change_all(port: int, n: int) -> None:
    send(port, *(line for key, (code, _) in KEYS.items() for line in commands(SAMPLES[code].change, key, n)))


def read(port: int, key: str) -> list[Any]:
    sample = SAMPLES[KEYS[key][0]]
    name, expiry, *replies = send(port, f"TYPE {key}", f"PEXPIRETIME {key}", *commands(sample.read, key))
    return [name, expiry, *map(sample.normalize, replies)]


def contents(port: int) -> dict[str, list[Any]]:
    return {key: read(port, key) for key in KEYS}


def differing(port: int, expected: dict[str, list[Any]]) -> list[str]:
    return [key for key in KEYS if read(port, key) != expected[key]]


def follow_through_a_change(destination: DirectoryDestination, source: int, standby: int) -> None:
    """Changes all values after the standby's first copy, and stops when it has those changes."""
    changed_us = 0

    def is_stopping() -> bool:
        nonlocal changed_us
        with Wire(standby) as wire:
            position = json.loads(wire([b"GET", POSITION_KEY]) or "{}")
        if position.get("is_consistent") and not changed_us:
            change_all(source, 3)
            changed_us = now_us()
        return 0 < changed_us < position["time_us"]

    catalog, address = Catalog(Archive(destination)), Address(HOST, standby)
    ArchiveFollower(catalog, None, RestoreScope(), lambda: Pipeline(address), lambda: None, is_stopping).run()


@pytest.mark.slow
def test_every_type_survives_restart_migration_export_import_restore_and_standby(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def run(port: int, *words: object, status: int = 0) -> str:
        assert cli.main([*map(str, words), "--url", f"{HOST}:{port}"]) == status
        return "".join(capsys.readouterr())

    with stable_cluster(tmp_path / "source", nodes=1, shards=1) as cluster, respkv(tmp_path) as target:
        source = cluster["n1"].port
        for key, (code, count) in KEYS.items():
            send(source, *SAMPLES[code].filling(key, count), f"EXPIRE {key} 100000")
            assert (send(source, f"MEMORY USAGE {key}")[0] > 1 << 20) == (count == LARGE), key
        change_all(source, 1)
        expected = contents(source)

        cluster.kill_all()
        cluster.start()
        assert not differing(source, expected), "restart"

        cluster.change("shard", "add")
        cluster.refresh_shards()
        assert cluster.shard_of("{b}") == 1
        assert not differing(source, expected), "migration"

        run(source, "export", tmp_path / "dump.rdb")
        run(target, "import", tmp_path / "dump.rdb")
        assert not differing(target, expected), "export and import"
        assert "no difference" in run(target, "compare", f"{HOST}:{source}")

        destination = DirectoryDestination(tmp_path / "archive", creates=True)
        with archiving(destination, cluster["n1"]) as archiver:
            archiver.wait()
            change_all(source, 2)
            assert f"{len(KEYS)} keys differ" in run(target, "compare", f"{HOST}:{source}", status=1)

            send(target, "FLUSHALL")
            follow_through_a_change(destination, source, target)
            expected = contents(source)
            assert not differing(target, expected), "standby"
        archiver.outcome.result()

        assert "is a standby" in run(target, "restore", tmp_path / "archive", "--replace", status=1)
        send(target, "SET respkv:standby promoted")
        assert "no difference" in run(target, "compare", f"{HOST}:{source}")
        run(target, "restore", tmp_path / "archive", "--keep-existing")
        send(target, "FLUSHALL")
        run(target, "restore", tmp_path / "archive")
        assert not differing(target, expected), "restore"
