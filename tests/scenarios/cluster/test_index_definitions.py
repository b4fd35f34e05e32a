"""Every shard has the same search index definitions and aliases, whatever happens to the cluster."""

from __future__ import annotations

import sys

import pytest

from respkv.admin.transfer.declarations import declarations_of
from respkv.cli import recover
from respkv.constants.tunables import Tunables
from tests.sim.cluster import Sim
from tests.sim.storage import files_of


def create(sim: Sim, name: str, through: str = "a") -> None:
    assert sim.call(through, f"FT.CREATE {name} PREFIX 1 doc: SCHEMA tag TAG") == b"OK"


def names(sim: Sim) -> list[bytes]:
    """The names of the indexes and aliases, after checking that all shards have the same declarations."""
    sim.call(sim.running[0], "FT._LIST")  # waits until every participant has settled
    sim.wait_caught_up()
    first, *others = (declarations_of(sim.replica(sim.leader(shard), shard).machine.db) for shard in sim.world.shards)
    assert all(other == first for other in others)
    return [command[1] for command in first]


@pytest.mark.slow
def test_definitions_survive_a_failover_a_restart_and_a_refill() -> None:
    with Sim(nodes=3, shards=3) as sim:
        create(sim, "first")
        assert sim.call("b", "FT.ALIASADD alias first") == b"OK"
        sim.kill("a")
        sim.leader(0)
        create(sim, "second", through="c")
        sim.rejoin("a")
        sim.wait_caught_up()
        sim.restart("abc", power=True)
        sim.wait_ready()
        assert names(sim) == [b"first", b"second", b"alias"]
        sim.assert_replicas_equal()
        assert sim.call("a", "FT._LIST") == [b"first", b"second"]


@pytest.mark.slow
@pytest.mark.parametrize("step", ["prepare_proposed", "prepare_committed"])
def test_a_change_is_atomic_if_the_coordinator_is_lost(step: str) -> None:
    with Sim(nodes=3, shards=3) as sim:
        wire = sim.send("b", "FT.CREATE index SCHEMA tag TAG")
        sim.run_until(step)
        sim.kill(sim.leader(0))
        reply = wire.reply()
        sim.run(10)
        assert names(sim) == [b"index"] or (reply != b"OK" and not names(sim))


@pytest.mark.slow
def test_only_one_of_two_concurrent_creations_succeeds() -> None:
    with Sim(nodes=3, shards=3) as sim:
        wires = [sim.send(node, f"FT.CREATE index SCHEMA {node} TAG") for node in "bc"]
        replies = [wire.reply() for wire in wires]
        assert replies.count(b"OK") == 1
        assert "Index already exists" in str(replies)
        assert names(sim) == [b"index"]


@pytest.mark.slow
def test_a_transaction_changes_definitions_on_all_shards() -> None:
    with Sim(nodes=3, shards=3) as sim:
        commands = ["FT.CREATE a SCHEMA x TAG", "FLUSHDB", "FT.CREATE b SCHEMA x TAG", "FT.ALTER b SCHEMA ADD y TEXT"]
        wire = sim.send("b", "MULTI", *commands, "FT.ALTER a SCHEMA ADD y TAG", "FT._LIST", "EXEC")
        *done, failed, listed = [wire.reply() for _ in range(8)][-1]
        assert (done, listed, names(sim)) == ([b"OK"] * 4, [b"b"], [b"b"])
        assert "no such index" in str(failed)


@pytest.mark.campaign
@pytest.mark.slow
def test_an_added_shard_gets_definitions_that_change_during_its_migration() -> None:
    with Sim(nodes=3, shards=3) as sim:
        sim.client("a").mset({f"key {number}": 1 for number in range(50)})
        create(sim, "kept")
        for shard in (3, 4):
            create(sim, "dropped")
            sim.operate(f"ADD-SHARD {shard}", wait=False)
            sim.run_until("import_proposed")
            assert sim.call("b", "FT.DROPINDEX dropped") == b"OK"
            sim.run_until("gate_closed")
            assert sim.call("c", f"FT.ALIASADD alias{shard} kept") == b"OK"
            sim.wait_for_change()
            expected = [b"kept", b"alias3", b"alias4"][: shard - 1]
            assert names(sim) == expected
            sim.operate(f"REMOVE-SHARD {shard}")
            assert names(sim) == expected


@pytest.mark.slow
def test_an_index_that_a_cluster_client_has_flushed_on_one_node_can_be_created_again() -> None:
    with Sim(nodes=3, shards=3) as sim:
        create(sim, "index")
        assert sim.call("a", "FT.ALIASADD alias index") == b"OK"
        assert sim.send("b", "FLUSHALL", cluster_view=True).reply() == b"OK"
        assert sim.call("a", "FT._LIST") == []
        create(sim, "index")
        assert names(sim) == [b"index"]


def test_info_and_tagvals_cover_all_shards() -> None:
    with Sim(nodes=3, shards=3) as sim:
        assert sim.call("a", "FT.CREATE index SCHEMA tag TAG n NUMERIC") == b"OK"
        for shard in range(3):
            sim.call("a", f"HSET {sim.keys_of_shard(shard)[0]} tag shared,own{shard}")
        failed = [sim.keys_of_shard(shard, prefix="failed")[0] for shard in (1, 2)]
        for key in failed:
            sim.call("a", f"HSET {key} n x")
        assert sim.call("b", "FT.TAGVALS index tag") == [b"own0", b"own1", b"own2", b"shared"]
        info = sim.client("b", protocol=3).execute_command("FT.INFO", "index")
        counted = b"num_docs num_records records_per_doc_avg hash_indexing_failures indexing percent_indexed".split()
        assert [info[name] for name in counted] == [3, 6, 2.0, 2, 0, 1.0]
        errors = info[b"Index Errors"]
        assert (errors[b"indexing failures"], errors[b"last indexing error key"]) == (2, failed[0].encode())


@pytest.mark.slow
def test_dd_deletes_on_all_shards_or_on_none_and_notifies() -> None:
    with Sim(nodes=3, shards=3, tunables=Tunables(index_deleted_keys_max=2)) as sim:
        create(sim, "index")
        keys = [key for shard, count in enumerate((1, 2, 3)) for key in sim.keys_of_shard(shard, count, "doc:")]
        for key in keys:
            sim.call("a", f"HSET {key} tag a")
        assert "at most 2 documents" in str(sim.call("b", "FT.DROPINDEX index DD"))
        assert (sim.call("a", "DBSIZE"), names(sim)) == (6, [b"index"])

        assert sim.call("a", f"DEL {keys.pop()}") == 1
        for node in "abc":
            sim.call(node, "CONFIG SET notify-keyspace-events Eg")
        subscriber = sim.send("c", "SUBSCRIBE __keyevent@0__:del")
        subscriber.reply()
        sim.run(1)
        assert sim.send("b", "FT.DROPINDEX index DD", cluster_view=True).reply() == b"OK"
        assert (sim.call("a", "DBSIZE"), names(sim)) == (0, [])
        assert sorted(subscriber.reply()[2].decode() for _ in keys) == sorted(keys)
        sim.assert_replicas_equal()


def as_user(sim: Sim, command: str) -> str:
    """Runs a command as the user `app`."""
    wire = sim.send(sim.running[-1], "AUTH app secret", command)
    assert wire.reply() == b"OK"
    return str(wire.reply())


@pytest.mark.slow
@pytest.mark.parametrize(("nodes", "shards"), [(1, 1), (3, 3)])
def test_a_user_needs_permission_for_the_prefixes_of_an_index(nodes: int, shards: int) -> None:
    reads = ["FT.INFO {0}", "FT.INFO {0}-alias", "FT.TAGVALS {0} tag", "FT.ALIASLIST {0}"]
    changes = [
        "FT.CREATE {0}-new PREFIX 2 own: {0}: SCHEMA tag TAG",
        "FT.ALTER {0} SCHEMA ADD n NUMERIC",
        "FT.ALIASADD {0}-added {0}",
        "FT.ALIASUPDATE {0}-updated {0}",
        "FT.ALIASUPDATE {0}-alias own",
        "FT.ALIASDEL {0}-alias",
        "FT.DROPINDEX {0} DD",
    ]
    with Sim(nodes=nodes, shards=shards) as sim:
        assert sim.call("a", "ACL SETUSER app on >secret +@all ~own:* %R~readable:*") == b"OK"
        for name in ("other", "readable", "own"):
            assert sim.call("a", f"FT.CREATE {name} PREFIX 1 {name}: SCHEMA tag TAG") == b"OK"
            assert sim.call("a", f"FT.ALIASADD {name}-alias {name}") == b"OK"
        for command in ("FT.CREATE everything SCHEMA tag TAG", "FT.DROPINDEX readable"):
            assert "NOPERM" in as_user(sim, command)
        for name, allowed in (("other", []), ("readable", reads), ("own", reads + changes)):
            assert [each for each in reads + changes if "NOPERM" not in as_user(sim, each.format(name))] == allowed
        assert names(sim) == [b"other", b"own-new", b"readable", b"other-alias", b"readable-alias"]


def test_a_user_without_permission_to_drop_can_create_a_partly_flushed_index_again() -> None:
    with Sim(nodes=3, shards=3) as sim:
        assert sim.call("a", "ACL SETUSER app on >secret +ft.create ~doc:*") == b"OK"
        create(sim, "index")
        assert sim.send("b", "FLUSHALL", cluster_view=True).reply() == b"OK"
        assert as_user(sim, "FT.CREATE index PREFIX 1 doc: SCHEMA tag TAG") == "b'OK'"
        assert names(sim) == [b"index"]


def test_a_vector_field_needs_the_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "usearch", None)
    field = "v VECTOR FLAT 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2"
    for shards in (1, 3):
        with Sim(nodes=1, shards=shards) as sim:
            create(sim, "index")
            for command in (f"FT.CREATE other SCHEMA {field}", f"FT.ALTER index SCHEMA ADD {field}"):
                assert "respkv[search]" in str(sim.call("a", command))
            assert names(sim) == [b"index"]


def test_definitions_survive_a_recovery(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recover.log, "setup", lambda _level: None)  # the simulation keeps receiving the log events
    with Sim(nodes=1, shards=3) as sim:
        create(sim, "index")
        sim.kill("a")
        flags = recover.Flags(save_summary=None, summaries=(), recreate_lost_shards=False, yes=True)
        assert recover.run([sim["a"].disk.root], flags) == 0
        sim["a"].disk.install(files_of(sim, "a"))  # `recover` has bypassed the simulated disk
        sim.start("a")
        assert names(sim) == [b"index"]
