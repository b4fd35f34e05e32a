"""The target takes over exactly the source's keys, whatever happens to either shard while they are copied."""

from __future__ import annotations

import pytest

from respkv.constants.tunables import Tunables
from respkv.peers.messages import MAP
from tests.sim.cluster import Sim
from tests.sim.mutations import finds
from tests.sim.slot_moves import STEP_S, finish_move, run_handover_until, stage, wait_until_staged

pytestmark = pytest.mark.slow


@finds("writes_not_copied_again", "hidden_keys_listed")
def test_a_staged_key_is_listed_once_and_copied_again_when_it_is_written():
    with Sim(shards=3, replicas=1) as sim:
        sim.execute("a", "SET s{g} 0")
        stage(sim, "g", target=2)
        assert sim.call("a", "KEYS *") == [b"s{g}"]
        sim.execute("a", "SET s{g} 1")
        wait_until_staged(sim)
        finish_move(sim)
        assert sim.execute("a", "GET s{g}") == b"1"


@finds("attempt_begins_before_drop")
def test_a_copy_attempt_neither_revives_nor_loses_keys_of_the_previous_one():
    keys = [f"s{number}{{g}}" for number in range(10)]
    with Sim(shards=3, replicas=1, tunables=Tunables(migration_delete_keys=1)) as sim:  # the drop outlasts a copy
        sim.execute("a", *(f"SET {key} 0" for key in keys))
        stage(sim, "g", target=2)
        parts = sim.hold(sources="b", targets="c")
        sim.execute("a", f"DEL {keys[0]}")
        sim.restart("b")
        parts.discard()
        finish_move(sim)
        assert sim.execute("a", "MGET " + " ".join(keys)) == [None] + [b"0"] * 9


@finds("source_flush_ignored", "flushed_database_not_purged")
def test_a_flush_of_the_source_deletes_the_staged_keys():
    with Sim(shards=3, replicas=1) as sim:
        sim.call("a", "SET s{g} 0")
        stage(sim, "g", target=2)
        sim.connect("b", cluster_view=True)("FLUSHALL")  # empties only the shards that the node leads
        finish_move(sim)
        assert sim.call("a", "GET s{g}") is None
        sim.verify()


@finds("target_flush_ignored", "handover_lacks_flushed_database")
def test_a_flush_of_the_target_loses_no_staged_key():
    with Sim(shards=3, replicas=1) as sim:
        sim.call("a", "SET s{g} 0")
        stage(sim, "g", target=2)
        sim.connect("c", cluster_view=True)("FLUSHALL")
        finish_move(sim)
        assert sim.call("a", "GET s{g}") == b"0"
        sim.verify()


@finds("staged_pages_swept")
def test_a_collection_that_is_renamed_out_of_the_slot_and_back_keeps_its_pages():
    with Sim(shards=3, replicas=1, tunables=Tunables(page_items_max=4)) as sim:
        sim.call("a", ["SADD", "u{g}", *range(12)])
        stage(sim, "g", target=2)
        sim.call("a", "RENAME u{g} u{s}")
        sim.run(2.2)  # the target collects garbage while the staged pages have no root
        sim.call("a", "RENAME u{s} u{g}")
        finish_move(sim)
        assert sim.call("a", "SORT u{g}") == [b"%d" % number for number in range(12)]
        sim.verify()


@finds("missing_parts_ignored")
def test_a_target_that_has_lost_parts_gets_a_new_copy():
    with Sim(shards=3, replicas=1, appendfsync="no") as sim:
        maps = sim.hold(MAP, targets="c")  # the new map would make it sync every write
        stage(sim, "g", target=2)
        sim.act("c", sim["c"].core.journal_sync.request)  # the open attempt survives
        sim.run(STEP_S)
        sim.execute("a", "SET s{g} 0")
        wait_until_staged(sim)
        sim.restart("c", power=True)
        sim.world.forget_lost_entries(sim.replica("c", 2))
        maps.discard()
        finish_move(sim)
        assert sim.execute("a", "GET s{g}") == b"0"


@finds("migration_not_synced")
def test_moved_keys_survive_a_power_failure_of_the_target_with_appendfsync_no():
    with Sim(shards=3, replicas=1, appendfsync="no") as sim:
        sim.execute("a", "SET s{g} 0")
        stage(sim, "g", target=2)
        run_handover_until(sim, "handover_proposed")
        sim.restart("c", power=True)
        finish_move(sim)
        assert sim.execute("a", "GET s{g}") == b"0"


@finds("masking_discards_staged_writes")
def test_a_part_survives_a_cross_shard_copy_of_its_key_in_the_same_entry():
    with Sim(shards=3, replicas=1) as sim:
        sim.call("a", ["SET", "text{a}", "v" * 2000])
        stage(sim, "g", target=0)
        sim.slow_disk("a", 0.4)
        sim.send("a", "APPEND text{a} v")  # nothing runs ahead of it, so the part and the COPY queue up
        sim.run(STEP_S)
        sim.repair_disk("a")
        sim.execute("b", "SET s{g} 0")
        sim.run(0.2)
        assert sim.execute("a", "COPY s{g} s{a}") == 1
        wait_until_staged(sim)
        finish_move(sim)
        assert sim.execute("a", "MGET s{g} s{a}") == [b"0", b"0"]
