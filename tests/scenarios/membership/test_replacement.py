"""The cluster moves the replicas of a lost node by itself, but only when that is safe, and as long as it is needed."""

from __future__ import annotations

from contextlib import contextmanager

import pytest

from respkv.admin.client import parse_shards
from respkv.admin.overview import NodeStatus
from respkv.admin.summary import summarize
from respkv.control.verification.messages import ChecksumResponse
from respkv.raft.messages import APPEND
from tests.sim.cluster import Sim
from tests.sim.command_line import run_command_line
from tests.sim.faults.corruption import corrupt_value_and_checksum, files_with, store, value_of
from tests.sim.faults.data_loss import wipe
from tests.sim.faults.degraded import degrade, free_disk
from tests.sim.storage import SMALL_FILES, edited
from tests.support.alterations import ALTERATIONS, alter

pytestmark = pytest.mark.slow

AFTER_S = 4
LONG_S = 3 * AFTER_S
DAY_S = 86_400
TITLE = "replace the replicas of c"
CHECKSUM = ChecksumResponse.__struct_config__.tag


@contextmanager
def cluster(spares=1, shards=1, **options):
    """Yields a cluster whose shards are on `a`, `b` and `c`, and runs the final checks on it afterwards."""
    with Sim(shards=shards, **{"replace_after_s": AFTER_S} | options) as sim:
        for _ in range(spares):
            sim.join()
        for shard in range(shards):
            sim.execute("a", f"INCR {sim.keys_of_shard(shard)[0]}")
        yield sim


def placement(sim):
    return ["".join(sorted(replicas)) for replicas in sim.world.cluster_map.placement]


def wait_for_start(sim):
    sim.run_until(lambda: sim.world.cluster_map.change, "a replacement begins", LONG_S)


def wait_for_placement(sim, *wanted):
    sim.run_until(lambda: placement(sim) == list(wanted) and not sim.world.cluster_map.change, f"shards on {wanted}")


def hold_at_comparison(sim):
    """Kills `c`, and stops its replacement when the new replica has caught up. Returns the hold."""
    hold = sim.hold(CHECKSUM)
    sim.kill("c")
    sim.run_until(lambda: hold.messages, "the new replica is compared")
    return hold


def assert_nothing_begins(sim, seconds=LONG_S):
    started = len(sim.events("change_started"))
    sim.run(seconds)
    assert sim.events("change_started")[started:] == []


def warnings(sim):
    infos = {name: sim.info(name) for name in sim.running}
    nodes = [NodeStatus(name, name, info=info, shards=parse_shards(info)) for name, info in infos.items()]
    return "\n".join(summarize(nodes).warnings)


def waiting_for(sim):
    return sim.info(sim.leader(), "membership").get("change_waiting_for", "")


def test_a_spare_takes_over_so_that_the_shards_survive_the_next_failure():
    with cluster(shards=2) as sim:
        sim.start_clients()
        sim.kill("c")
        assert_nothing_begins(sim, AFTER_S - 0.5)
        assert "with c down, shards 0, 1 tolerate no further failure" in warnings(sim)
        assert f"the replicas of c move to d, if they fit, once it has been down for {AFTER_S} s" in warnings(sim)
        wait_for_start(sim)
        assert sim.info("a", "membership")["change_title"] == TITLE
        wait_for_placement(sim, "abd", "abd")
        [audited] = sim.events("change_requested")
        assert audited["request"] == TITLE
        assert "shard 1: copy to d; remove from c" in audited["detail"]
        assert "c" in sim.world.cluster_map.node_ids
        assert "c holds no replica: start it, or if it is lost for good, run `respkv node remove c`" in warnings(sim)
        assert "further failure" not in warnings(sim)
        sim.kill("a")
        sim.execute("b", f"INCR {sim.keys_of_shard(1)[0]}")


@pytest.mark.campaign
@pytest.mark.timeout(900)
def test_by_default_a_node_is_replaced_after_30_minutes():
    with Sim() as sim:
        sim.join()
        sim.kill("c")
        assert_nothing_begins(sim, 1799)
        wait_for_placement(sim, "abd")


@pytest.mark.campaign
def test_a_second_node_is_replaced_although_the_first_is_still_a_member():
    with cluster(spares=2) as sim:
        sim.kill("c")
        wait_for_placement(sim, "abd")
        sim.kill("a")
        wait_for_placement(sim, "bde")


# -- faults at every step


def non_voters(sim, shard):
    leader = sim.world.leader_of(shard)
    return leader.group.configuration.non_voters if leader else {}


def voters(sim, shard):
    leader = sim.world.leader_of(shard)
    return "".join(sorted(leader.group.configuration.voters)) if leader else ""


STEPS = {
    "proposed": lambda sim: any(sim[name].server.changes.is_map_pending for name in sim.running),
    "begun": lambda sim: sim.world.cluster_map.change,
    "target set": lambda sim: placement(sim)[0] == "abd",
    "invited": lambda sim: "d" in non_voters(sim, 0),
    "created": lambda sim: 0 in sim["d"].replicas,
    "compared": lambda sim: sim[sim.leaders[0]].server.verifier.reports[0].running,
    "promoted": lambda sim: voters(sim, 0) == "abcd",
    "removed": lambda sim: voters(sim, 0) == "abd",
    "second shard": lambda sim: "d" in non_voters(sim, 1),
    "ended": lambda sim: sim.world.cluster_map.last_change,
}


def lose_c_until(sim, step):
    sim.start_clients()
    sim.kill("c")
    sim.run_until(lambda: STEPS[step](sim), step)


@pytest.mark.sample(1)
@pytest.mark.parametrize("is_wiped", [False, True], ids=["intact", "wiped"])
@pytest.mark.parametrize("step", STEPS)
def test_the_node_may_return_at_any_step(step, is_wiped):
    with cluster(shards=2) as sim:
        lose_c_until(sim, step)
        if is_wiped:
            wipe(sim["c"])
        sim.start("c")
        sim.run_until(lambda: sim.world.cluster_map.last_change, "the replacement has ended")
        sim.run_until(lambda: all(map(sim.world.is_at_target, sim.world.shards)), "the replicas match the map")
        assert_nothing_begins(sim, 2 * AFTER_S)
        assert set(placement(sim)) <= {"abc", "abd"}
        if step not in ("second shard", "ended"):
            assert placement(sim)[1] == "abc"
            assert sim.events("change_requested", request=f"cancel {TITLE}", detail="c has returned")
        for shard in sim.world.shards:
            dropped = sim.events("replica_dropped", on="c", shard=shard)
            assert is_wiped or not dropped or "d" in sim["a"].server.verifier.reports[shard].last.replicas


@pytest.mark.campaign
@pytest.mark.parametrize("fault", ["transfer", "coordinator", "spare", "all"])
@pytest.mark.parametrize("step", STEPS)
def test_a_replacement_completes_after_a_new_leader_or_a_restart_at_any_step(step, fault):
    with cluster(shards=2) as sim:
        lose_c_until(sim, step)
        if fault == "transfer":
            sim.transfer(0, "b")
        else:
            sim.restart({"coordinator": sim.leader(), "spare": "d", "all": "abd"}[fault], power=True)
        wait_for_placement(sim, "abd", "abd")


@pytest.mark.campaign
def test_the_next_spare_is_used_if_the_first_fails_during_the_copy():
    with cluster(spares=2) as sim:
        hold = hold_at_comparison(sim)
        sim.kill("d")
        hold.discard()
        wait_for_placement(sim, "abe")
        assert sim.events("change_requested", detail="d, which was to get a replica, is down")


# -- the wait


@pytest.mark.campaign
@pytest.mark.parametrize("fault", ["transfer", "restart"])
def test_a_new_coordinator_neither_starts_the_wait_again_nor_shortens_it(fault):
    with cluster(spares=2, replace_after_s=8) as sim:
        sim.kill("c")
        sim.run(5)
        if fault == "restart":
            sim.restart("a")
        sim.transfer(0, "b")
        assert not sim.events("change_started")
        sim.run_until(lambda: sim.world.cluster_map.change, "a replacement begins", 5)


@pytest.mark.campaign
def test_the_wait_starts_again_when_the_node_has_been_up():
    with cluster() as sim:
        for _ in range(2):
            sim.kill("c")
            assert_nothing_begins(sim, AFTER_S - 1)
            sim.rejoin("c")


@pytest.mark.campaign
def test_wrong_clocks_do_not_shorten_the_wait():
    with cluster(replace_after_s=20) as sim:
        sim.run(20)
        sim.kill("c")
        sim.run(1)
        for name in "abd":
            sim[name].wall_offset_s += DAY_S
        sim["a"].set_clock_rate(4)
        assert_nothing_begins(sim)
        sim["a"].set_clock_rate(1)


@pytest.mark.sample(1)
@pytest.mark.parametrize("how", ["switched off", "suspended", "all but one"])
def test_the_time_in_which_the_cluster_was_off_does_not_count(how):
    with cluster() as sim:
        sim.run(AFTER_S)
        sim.kill("c")
        sim.run(0.5)
        off = "bd" if how == "all but one" else "abd"
        if how == "suspended":
            for name in off:
                sim[name].clock_offset += DAY_S
                sim[name].wall_offset_s += DAY_S
        else:
            sim.kill(off, power=True)
            sim.run(DAY_S if how == "switched off" else LONG_S)
            sim.start(off)
        assert_nothing_begins(sim, AFTER_S - 2)
        assert not any(report.lost for report in sim["a"].server.changes.view().reports.values())
        wait_for_placement(sim, "abd")


@pytest.mark.campaign
def test_a_node_that_another_one_reaches_is_not_down():
    with cluster() as sim:
        sim.partition("abd", "cd", notice=True)
        assert_nothing_begins(sim)


@pytest.mark.campaign
def test_nothing_is_replaced_during_a_partition_and_its_time_does_not_count():
    with Sim(nodes=5, replicas=5, replace_after_s=AFTER_S) as sim:
        sim.join(), sim.join(), sim.join()
        sim.kill("degh")
        assert_nothing_begins(sim)
        assert "d is not replaced, because 4 of 8 nodes are down, which looks like a network partition" in warnings(sim)
        sim.start("egh")
        assert_nothing_begins(sim, AFTER_S - 1)
        wait_for_start(sim)


@pytest.mark.campaign
def test_0_on_one_node_turns_it_off_until_it_is_set_again():
    with cluster() as sim:
        assert sim.call("d", "CONFIG SET cluster-replace-after 0") == b"OK"
        sim.kill("c")
        assert_nothing_begins(sim)
        assert "c is not replaced, because cluster-replace-after is 0 or unsupported on d" in warnings(sim)
        assert sim.call("d", f"CONFIG SET cluster-replace-after {AFTER_S}") == b"OK"
        wait_for_placement(sim, "abd")


# -- room


@pytest.mark.campaign
def test_status_names_the_next_command_until_a_node_with_room_has_joined():
    with cluster(spares=0) as sim:
        sim.kill("c")
        assert_nothing_begins(sim)
        assert warnings(sim).splitlines()[:2] == [
            "with c down, shard 0 tolerates no further failure",
            (
                "c is not replaced, because no other node can take its replicas: start it, or add a node with"
                " `respkv server --join HOST:PORT` and run `respkv node replace c NEW`"
            ),
        ]
        sim.join()
        wait_for_placement(sim, "abd")


@pytest.mark.campaign
@pytest.mark.parametrize("lack", ["degraded", "disk", "maxmemory", "max-data-bytes"])
def test_a_replica_does_not_go_to_a_node_on_which_it_would_not_fit(lack):
    with cluster() as sim:
        with sim.connect("a") as wire:
            assert wire(["MSET", *(word for n in range(2000) for word in (f"{n:0500}", "value"))]) == b"OK"
        if lack in ("degraded", "disk"):
            degrade(sim["d"], 0.9 if lack == "degraded" else 1.002)
        else:
            assert sim.call("d", f"CONFIG SET {lack} 800kb") == b"OK"
        sim.kill("c")
        assert_nothing_begins(sim)
        assert "c is not replaced, because the other nodes lack the disk space or memory" in warnings(sim)
        free_disk(sim["d"])
        sim.call("d", "CONFIG SET maxmemory 0 max-data-bytes 0")
        wait_for_placement(sim, "abd")


@pytest.mark.campaign
def test_a_full_cache_fits_on_a_spare_with_the_same_limit():
    with Sim(replace_after_s=AFTER_S, maxmemory_bytes=2 << 20, maxmemory_policy="allkeys-lru", engine="bitcask") as sim:
        sim.join()
        with sim.connect("a") as wire:
            for number in range(300):
                assert wire(["SET", f"key{number}", bytes(10_000)]) == b"OK"
        assert int(sim.info("a")["evicted_keys"]) > 0
        sim.kill("c")
        wait_for_placement(sim, "abd")


# -- the operator


@pytest.mark.campaign
@pytest.mark.parametrize("rolls_back", [False, True])
def test_a_cancelled_replacement_begins_again_only_after_the_node_has_returned(rolls_back):
    with cluster(shards=2) as sim:
        hold = hold_at_comparison(sim)
        sim.operate("CANCEL ROLLBACK" if rolls_back else "CANCEL", "b", wait=False)
        sim.run(1)
        hold.release()
        wait_for_placement(sim, "abc" if rolls_back else "abd", "abc")
        sim.operate("MOVE 1 b d")
        sim.restart("abd", power=True)
        assert_nothing_begins(sim)
        assert "c is not replaced, because that was cancelled: start it, or" in warnings(sim)
        sim.rejoin("c")
        sim.run_until(lambda: not sim.world.cluster_map.cancelled_replacements, "the cancellation is forgotten")
        sim.kill("c")
        wait_for_placement(sim, "abd", "abd")


@pytest.mark.campaign
def test_a_replacement_waits_for_the_operators_change():
    with cluster(spares=2, shards=2) as sim:
        copy = sim.hold(APPEND, targets="d")
        sim.operate("MOVE 1 c d", wait=False)
        sim.run(1)
        sim.kill("c")
        assert_nothing_begins(sim)
        assert "c is not replaced, because `shard move 1 c d` is running" in warnings(sim)
        copy.release()
        wait_for_placement(sim, "abe", "abd")


@pytest.mark.campaign
@pytest.mark.parametrize(("request_", "second"), [(["REPLACE", "c", "d"], "abd"), (["REMOVE", "c"], "abe")])
def test_a_request_to_remove_the_node_takes_over_from_its_replacement(request_, second):
    with cluster(spares=2, shards=2) as sim:
        hold_at_comparison(sim)
        assert run_command_line(sim, request_) == 0
        assert (placement(sim), sim.world.cluster_map.removed) == (["abd", second], ("c",))


# -- verification


@pytest.mark.campaign
def test_the_shard_does_not_depend_on_the_new_replica_while_it_is_compared():
    with cluster() as sim:
        hold_at_comparison(sim)
        sim.run(2)
        assert waiting_for(sim) == "shard 0: New replica d is being compared with the voters."
        assert voters(sim, 0) == "abc"


def test_the_lost_node_keeps_the_last_intact_copy_of_a_key():
    with Sim(replace_after_s=AFTER_S, read_cache_bytes=0, engine="bitcask", **SMALL_FILES) as sim:
        sim.join()
        store(sim, ["key", "other"])
        sim.kill("c")
        corrupt_value_and_checksum(sim, "ab", "key")
        sim.run_until(lambda: "is not verified" in waiting_for(sim), "the comparison fails")
        sim.run(LONG_S)
        assert voters(sim, 0) == "abc"
        sim.start("c")
        wait_for_placement(sim, "abc")
        assert files_with(sim, "c", value_of("key"))


@pytest.mark.campaign
def test_the_new_replica_does_not_outvote_a_voter_that_differs_from_the_leader():
    with Sim(replace_after_s=AFTER_S, engine="bitcask") as sim:
        sim.join()
        assert sim.call("a", "SET plain value") == b"OK"
        sim.wait_caught_up()
        with edited(sim, "b") as root:
            alter(root, *ALTERATIONS["value"])
        sim.rejoin("b")
        sim.kill("c")
        sim.run_until(lambda: "not verified, because no majority agrees among a, b" in waiting_for(sim))
        sim.run(LONG_S)
        assert voters(sim, 0) == "abc"
