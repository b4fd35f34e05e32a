"""`respkv restore --before-flush` on the archive of a simulated cluster. `TAGS[N]` is on shard N."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from respkv import cli
from respkv.admin.backup.catalog import Catalog
from respkv.admin.backup.flushes import flushes_of
from respkv.admin.backup.times import format_time
from respkv.admin.transfer import files, key_names
from respkv.admin.transfer.key_names import KeyNames
from respkv.cli import restore
from respkv.keyspace import rdb
from tests.sim.archiver import SimArchiver, archived
from tests.sim.cluster import Sim

TAGS = "{a}", "{g}", "{two}"
LIBRARY = "#!lua name=lib\nredis.register_function('one', function() return 1 end)"


class Site:
    """A cluster with the key `TAG` in the databases 0 to 2 of each shard, a search index and a function."""

    def __init__(self, sim: Sim, archiver: SimArchiver, file: Path) -> None:
        self.sim, self._archiver, self._file = sim, archiver, file
        self.databases = [sim.client("a", db=number) for number in range(3)]
        for number in range(3):
            self.write(number, "old")
        self.databases[0].execute_command("FT.CREATE index SCHEMA tag TAG")
        self.databases[0].function_load(LIBRARY)

    def write(self, database: int, value: str) -> None:
        self.databases[database].mset(dict.fromkeys(TAGS, value))

    def flush_shard(self, shard: int) -> None:
        with self.sim.connect(self.sim.leader(shard), cluster_view=True) as master:
            master("CLUSTER SLOTS")
            master("FLUSHALL")

    def undo(self, *flags: str, flush: int = -1, status: int = 0) -> set[str]:
        """Returns what is restored for one of the flushes that `backup list` shows."""
        self._archiver.catch_up(2)
        time_us = flushes_of(Catalog.read(self._archiver.archive))[flush][1].time_us
        words = "--before-flush", "--at", format_time(time_us), "--to", str(self._file), "--replace"
        assert cli.main(["restore", "archive", *words, *flags]) == status
        items = [] if status else list(files.read(self._file.read_bytes(), files.Position()))
        found = set(map(describe, items))
        assert len(found) == len(items)
        return found


def describe(item: files.Item) -> str:
    if isinstance(item, files.Key):
        return f"{item.position.database} {item.name.decode()} {rdb.load(item.payload, 100).content.decode()}"
    return item.command[1].decode() if isinstance(item, files.Declaration) else "library"


def keys(value: str, *databases: int, tags: tuple[str, ...] = TAGS) -> set[str]:
    return {f"{number} {tag} {value}" for number in databases for tag in tags}


@pytest.fixture
def site(monkeypatch, tmp_path) -> Iterator[Site]:
    with archived() as (sim, archiver):
        monkeypatch.setattr(restore, "destination_of", lambda _text: archiver.destination)
        yield Site(sim, archiver, tmp_path / "restored.rdb")


def test_a_flushdb_is_undone_without_other_databases_indexes_or_functions(site):
    site.databases[1].flushdb()
    assert site.undo() == keys("old", 1)
    assert site.undo("--functions", "--match", TAGS[0]) == {f"1 {TAGS[0]} old", "library"}
    site.undo("--database", "0", status=1)


@pytest.mark.slow
def test_each_database_of_a_burst_has_the_writes_up_to_its_own_first_flush(site):
    site.databases[1].flushdb()
    site.write(0, "new")
    site.write(1, "new")
    site.databases[0].flushdb()
    site.databases[1].flushdb()
    assert site.undo() == site.undo(flush=0) == keys("old", 1) | keys("new", 0) | {"index"}
    assert site.undo("--database", "1") == keys("old", 1)


@pytest.mark.slow
@pytest.mark.parametrize("flush", ["FLUSHDB", "FLUSHALL"])
def test_keys_and_indexes_that_were_created_between_two_flushes_are_restored(site, flush):
    client, created = site.databases[0], tuple(f"{tag}:created" for tag in TAGS)
    client.execute_command(flush)
    site.write(0, "new")
    client.mset(dict.fromkeys(created, "new"))
    client.execute_command("FT.CREATE index SCHEMA other TAG")
    client.execute_command("FT.CREATE second SCHEMA tag TAG")
    client.execute_command(flush)
    client.mset(dict.fromkeys(created, "newer"))
    client.execute_command(flush)
    client.set("later", "kept")
    expected = keys("old", 0) | keys("new", 0, tags=created) | {"index", "second"}
    assert site.undo("--database", "0", "--functions") == expected | {"library"}
    assert site.undo() == expected | (keys("old", 1, 2) if flush == "FLUSHALL" else set())


@pytest.mark.slow
def test_a_flushall_is_undone_with_its_indexes_and_an_earlier_flush_by_its_time(site):
    site.databases[2].flushdb()
    site.sim.run(1.5)
    site.databases[0].flushall()
    assert site.undo() == keys("old", 0, 1) | {"index"}
    assert site.undo(flush=0) == keys("old", 2)


@pytest.mark.slow
def test_the_flush_of_a_cluster_client_is_undone_shard_by_shard(site):
    site.flush_shard(1)
    site.write(0, "new")
    site.flush_shard(2)
    expected = keys("old", 0, 1, 2, tags=TAGS[1:2]) | keys("old", 1, 2, tags=TAGS[2:]) | keys("new", 0, tags=TAGS[2:])
    assert site.undo() == expected | {"index"}


@pytest.mark.slow
def test_flushes_in_one_transaction_leave_out_the_other_databases(site):
    site.databases[0].delete(*TAGS[1:])  # so that the flushes empty two shards
    site.databases[1].pipeline().flushdb().select(2).flushdb().select(1).execute()
    assert site.undo() == keys("old", 1, 2)


@pytest.mark.slow
def test_a_flush_that_deleted_nothing_is_not_reported_as_undone(site, capsys):
    site.databases[1].flushdb()
    site.sim.run(1.5)
    site.databases[1].flushdb()
    site.undo(status=1)
    assert "that flush deleted no selected key" in capsys.readouterr().err


@pytest.mark.slow
def test_several_flushdb_that_empty_the_only_shard_are_archived_with_their_databases():
    with archived(shards=1) as (sim, archiver):
        call = sim.connect("a")
        call.pipeline("SELECT 1", "SET key 1", "SELECT 2", "SET key 2")
        call.pipeline("MULTI", "FLUSHDB", "SELECT 1", "FLUSHDB", "SELECT 3", "FLUSHDB", "EXEC")
        call.pipeline("MULTI", "FLUSHALL", "FLUSHDB", "EXEC")
        archiver.catch_up(2)
        assert [flush.databases for _, flush in flushes_of(Catalog.read(archiver.archive))] == [(1, 2, 3), None]


@pytest.mark.slow
def test_the_names_that_a_burst_has_deleted_are_not_all_kept_in_memory(site, monkeypatch):
    held, add = [], KeyNames.add
    monkeypatch.setattr(key_names, "_RECENT_NAMES_MAX", 4)
    monkeypatch.setattr(KeyNames, "add", lambda names, name: (add(names, name), held.append(len(names._recent))))
    tags = tuple(f"{TAGS[0]}{number}" for number in range(15))
    for value, count in (("old", 10), ("new", 15)):
        site.databases[1].mset(dict.fromkeys(tags[:count], value))
        site.databases[1].flushdb()
    assert site.undo() == keys("old", 1, tags=TAGS + tags[:10]) | keys("new", 1, tags=tags[10:])
    assert max(held) < 4
