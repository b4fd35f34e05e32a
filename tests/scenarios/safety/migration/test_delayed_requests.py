"""A migration's request does no harm when it arrives again, as a deposed leader's copy of it may."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest

from respkv.constants.tunables import Tunables
from respkv.shard.protocol.migration import SLOTS_OP, STAGE_OP, FinishDrop, decode_request
from respkv.shard.protocol.operations import SWEEP_OP
from tests.sim.cluster import Sim
from tests.sim.executions import submit
from tests.sim.mutations import finds
from tests.sim.slot_moves import finish_move, run_handover_until, stage, wait_until_staged

pytestmark = pytest.mark.slow

Request = tuple[int, list[bytes]]  # the shard and the arguments


def record_requests(sim: Sim) -> list[Request]:
    """Returns a list that receives the requests of migrations and sweeps, whether they are local or forwarded."""
    requests: list[Request] = []

    def write(original: Any, shard: int, caller: Any, token: int, args: list[bytes]) -> None:
        if args[0] in (STAGE_OP, SLOTS_OP, SWEEP_OP):
            requests.append((shard, args))
        original(caller, token, args)

    for node in sim.world.up():
        for handle in node.core.handles:
            handle.write = partial(write, handle.write, handle.shard)
    return requests


def repeat(sim: Sim, requests: list[Request]) -> None:
    for shard, args in requests:
        submit(sim, sim.leader(shard), args, shard=shard)
        sim.run(0.01)


@finds("part_written_twice")
def test_a_delayed_part_does_not_overwrite_a_later_one():
    with Sim(shards=3, replicas=1) as sim:
        requests = record_requests(sim)
        sim.execute("a", "SET s{g} 0")
        stage(sim, "g", target=2)
        parts = [(shard, args) for shard, args in requests if args[0] == STAGE_OP]
        sim.execute("a", "SET s{g} 1")
        wait_until_staged(sim)
        repeat(sim, parts)
        finish_move(sim)
        assert sim.execute("a", "GET s{g}") == b"1"


@finds(
    "ended_attempt_reopened",
    "parts_of_any_attempt",
    "collection_keeps_its_id",
    "cancellation_of_any_migration",
    "drop_of_any_slot",
)
def test_the_requests_of_a_cancelled_and_a_completed_migration_change_nothing():
    with Sim(shards=3, replicas=1, tunables=Tunables(page_items_max=4)) as sim:
        requests, client = record_requests(sim), sim.connect("a")
        client.pipeline("SET s{g} 0", ["SADD", "u{g}", *range(12)])
        stage(sim, "g", target=2)
        sim.operate("CANCEL")
        stage(sim, "g", target=2)
        finish_move(sim)
        client("SET s{g} 1")
        repeat(sim, requests.copy())
        assert client.pipeline("GET s{g}", "SORT u{g}") == [b"1", [b"%d" % number for number in range(12)]]
        sim.verify()


@finds("end_of_any_drop")
def test_the_end_of_an_earlier_drop_does_not_end_the_current_one():
    with Sim(shards=3, replicas=1) as sim:
        requests = record_requests(sim)
        sim.execute("a", "MSET s{g} 0 s{two} 0")
        stage(sim, "g", target=2)
        sim.operate("CANCEL")
        [end] = [each for each in requests if each[1][0] == SLOTS_OP and type(decode_request(each[1][1])) is FinishDrop]
        stage(sim, "two", target=1)
        run_handover_until(sim, "handover_proposed")
        repeat(sim, [end])
        finish_move(sim)
        assert sorted(sim.call("a", "KEYS *")) == [b"s{g}", b"s{two}"]
