"""Directed scripts in which one of the numbered rules of `docs/internals/migration.md` matters.

`tests.sim.migration_controls` describes their cluster and the hash tags in their commands.
"""

from __future__ import annotations

from functools import partial

from respkv.control.membership import reports
from respkv.control.migration.messages import GateDrained
from respkv.control.planning import planner
from respkv.raft.messages import PREVOTE
from respkv.shard.cross_shard.messages import Outcome
from respkv.shard.protocol.migration import SLOTS_OP, STAGE_OP, FinishDrop, decode_request
from tests.sim.directed_cross_shard import STEP_S
from tests.sim.invariants import Broken
from tests.sim.migration_controls import GATE_TIMEOUT_S, Migrations, script
from tests.sim.node import SimNode

_FIELDS = " ".join(f"{field} 0" for field in "abcdefghijkl")
# These fill many parts, so that a power failure is unlikely to spare all unsynced ones.
_MANY_SETS = [f"SET s{number}{{g}} {'v' * 200}" for number in range(40)]


# -- copying


@script
def writes_during_the_copy(controls: Migrations) -> None:
    """A staged key is listed and rewritten."""
    controls.call("d", "SET s{g} 0")
    controls.copy()
    controls.call("d", "KEYS s{g}*", "SET s{g} 1")
    controls.catch_up()


@script
def source_restarts(controls: Migrations) -> None:
    """A staged key is deleted between two attempts."""
    source = controls.world.nodes["b"]
    controls.call("d", "MSET s1{g} 0 s2{g} 0")
    controls.copy()
    controls.hold("bc")
    controls.call("d", "DEL s1{g}")
    source.kill()
    controls.drop_held("bc")
    source.start()


@script
def flush_of_the_source(controls: Migrations) -> None:
    """In the cluster view, FLUSHALL empties only the shards that the node leads."""
    client = controls.connect("d")
    client.execute("SET s{g} 0")
    controls.copy()
    controls.connect("b", cluster_view=True).execute("FLUSHALL")
    controls.finish()
    if client.execute("GET s{g}") is not None:
        raise Broken("a flushed key has reappeared")


@script
def flush_of_the_target(controls: Migrations) -> None:
    controls.call("d", "SET s{g} 0")
    controls.copy()
    controls.connect("c", cluster_view=True).execute("FLUSHALL")


@script
def collection_leaves_and_returns(controls: Migrations) -> None:
    """For one garbage collection round of the target, the staged pages have no root."""
    controls.call("d", f"HSET h{{g}} {_FIELDS}")
    controls.copy()
    controls.call("d", "RENAME h{g} h{s}")
    controls.world.run(2.2)
    controls.call("d", "RENAME h{s} h{g}")


@script
def target_loses_parts(controls: Migrations) -> None:
    """The target lacks the map that makes it sync every write, so a power failure destroys acknowledged parts."""
    world, target = controls.world, controls.world.nodes["c"]
    controls.withhold_maps("c")
    controls.copy()
    world.act(target, target.core.journal_sync.request)
    world.run(STEP_S)
    controls.call("d", *_MANY_SETS)
    controls.catch_up()
    target.kill(power=True)
    target.start()
    world.forget_lost_entries(target.replicas[2])


# -- cross-shard commands on hidden keys


@script
def move_from_a_staged_list(controls: Migrations) -> None:
    """LMOVE is validated on its destination's shard, which has staged its source."""
    controls.call("d", "RPUSH q{g} one two")
    controls.copy()
    controls.call("d", "LMOVE q{g} q{two} LEFT RIGHT")


@script
def store_from_a_deleted_set(controls: Migrations) -> None:
    """SUNIONSTORE executes on the target, where the deletion of its source is not staged yet."""
    controls.call("d", "SADD u{g} member")
    controls.copy()
    controls.call("d", "TRANSACTION - | DEL u{g} | SUNIONSTORE u{two} u{g}")


@script
def part_shares_an_entry_with_a_copy(controls: Migrations) -> None:
    """Shard 0 is the target. One entry stages a key, and then executes a COPY with a temporary copy of that key."""
    controls.copy(target=0)
    controls.slow_disk("a", 0.4)
    controls.begin("a", "INCR c{a}")
    controls.repair_disk("a")
    controls.call("b", "SET s{g} 0")
    controls.world.run(0.2)
    controls.call("a", "COPY s{g} s{a}")
    controls.catch_up()


# -- delayed requests


@script
def delayed_part(controls: Migrations) -> None:
    controls.record_requests()
    controls.call("d", "SET s{g} 0")
    controls.copy()
    parts = [(shard, args) for shard, args in controls.requests if args[0] == STAGE_OP]
    controls.call("d", "SET s{g} 1")
    controls.catch_up()
    for part in parts:
        controls.repeat(*part)
    controls.world.run(STEP_S)


@script
def requests_of_ended_migrations(controls: Migrations) -> None:
    """A migration is cancelled and then repeated. Afterwards, every request of both arrives once more."""
    controls.record_requests()
    controls.call("d", "SET s{g} 0", f"HSET h{{g}} {_FIELDS}")
    controls.copy()
    controls.cancel()
    controls.move()
    controls.call("d", "SET s{g} 1")
    for request in list(controls.requests):
        controls.repeat(*request)
        controls.world.run(0.01)


@script
def delayed_end_of_a_drop(controls: Migrations) -> None:
    """Shard 2 has dropped the keys of a cancelled migration. The last request returns as it hands over a slot."""
    controls.record_requests()
    controls.call("d", "MSET s{g} 0 s{two} 0")
    controls.copy()
    controls.cancel()
    (end,) = [
        args for _, args in controls.requests if args[0] == SLOTS_OP and type(decode_request(args[1])) is FinishDrop
    ]
    controls.copy("two", 1)
    controls.run_until_step("handover_proposed", partial(controls.repeat, 2, end))


# -- the handover


@script
def cancellation_before_the_handover(controls: Migrations) -> None:
    """The handover is requested while the cancellation is being synced."""
    controls.call("d", "SET s{g} 0")
    controls.copy()
    controls.withhold_maps("bc")
    controls.hold("da", GateDrained)
    controls.run_until_step("gate_closed")
    controls.slow_disk("a", 0.2)
    controls.submit(partial(planner.cancel, rolls_back=False))
    controls.world.run(STEP_S)
    controls.release("da")
    controls.repair_disk("a")
    controls.world.run(0.5)


@script
def write_during_a_slow_handover(controls: Migrations) -> None:
    """Shard 0 is the source, and the gate times out while it syncs the handover."""
    controls.copy("a")
    controls.run_until_step("acquire_proposed", partial(controls.slow_disk, "a", GATE_TIMEOUT_S + 0.2))
    controls.world.run(GATE_TIMEOUT_S)
    controls.repair_disk("a")
    controls.begin("a", "SET s{a} 1")


@script
def source_stays_prepared(controls: Migrations) -> None:
    """The target accepts a write while the source has heard neither the outcome nor the new map."""
    controls.call("d", "SET s{g} 0")
    controls.copy()
    controls.withhold_maps("b")
    controls.hold("ab", Outcome)
    controls.hand_over()
    controls.call("c", "SET s{g} 1")
    controls.send("b", "GET s{g}")
    controls.world.run(GATE_TIMEOUT_S)


@script
def source_clock_is_ahead(controls: Migrations) -> None:
    source = controls.world.nodes["b"]
    source.kill()
    source.wall_offset_s += 0.9
    source.start()
    controls.call("d", "SET e{g} 0 EX 100")
    controls.copy()
    client = controls.connect("a")
    before_ms = client.execute("PTTL e{g}")
    controls.hand_over()
    if (after_ms := client.execute("PTTL e{g}")) > before_ms:
        raise Broken(f"a key's time to live has grown from {before_ms} ms to {after_ms} ms")


@script
def watched_key_leaves_and_returns(controls: Migrations) -> None:
    """The key is created and deleted while another shard owns it."""
    client = controls.connect("d")
    client.execute("WATCH s{g}")
    controls.move()
    controls.call("c", "SET s{g} 1", "DEL s{g}")
    controls.move(target=1)
    if client.execute("MULTI", "GET s{g}", "EXEC") is not None:
        raise Broken("EXEC succeeds although its watched key was written")


@script
def target_loses_power(controls: Migrations) -> None:
    target = controls.world.nodes["c"]
    controls.call("d", *_MANY_SETS)
    controls.copy()
    controls.run_until_step("handover_proposed", lambda: target.kill(power=True))
    target.start()


# -- routing


@script
def outdated_requests(controls: Migrations) -> None:
    """Node `d` misses the gate, and its requests reach the source after the keys are dropped."""
    controls.call("d", "MSET s1{g} 0 s2{g} 0")
    controls.copy()
    controls.call("d", "SET s1{g} 1")
    controls.disconnect_from_coordinator("d")
    controls.hold("db")
    controls.withhold_maps("d")
    controls.send("d", "GET s1{g}")
    controls.send("d", "SET s2{g} 1")
    controls.finish()
    controls.release("db")
    controls.world.run(STEP_S)


@script
def new_map_during_an_open_batch(controls: Migrations) -> None:
    """Node `d` misses the gate. A larger batch in flight keeps its next batch open until it has the new map."""
    controls.call("d", "SET s{g} 0")
    controls.copy()
    controls.disconnect_from_coordinator("d")
    controls.hold("db")
    controls.begin("d", f"SET s{{s}} {'v' * 200}")
    controls.begin("d", "SET s{g} 1")
    controls.hand_over()
    controls.wait_for_map("d")
    controls.release("db")
    controls.world.run(STEP_S)


@script
def new_map_while_reads_are_queued(controls: Migrations) -> None:
    """Node `d` misses the gate. Two reads of the old epoch are still queued when commands of the new one arrive."""
    controls.call("d", "SET s{g} 0")
    controls.copy()
    controls.disconnect_from_coordinator("d")
    controls.hold("db")
    controls.begin("d", "GET s{s}")
    controls.begin("d", "GET s{g}")
    client = controls.connect("d")
    client.send("GET s{g}")
    controls.finish()
    controls.wait_for_map("d")
    client.send("SET other{s} 1")
    current_read = controls.begin("d", "GET s{s}")
    controls.release("db")
    controls.expect_success(current_read)
    if client.reply() is None:
        raise Broken("an outdated read was executed with a later write, and has missed its key")


@script
def source_lacks_the_new_map(controls: Migrations) -> None:
    """The source has applied the handover, but its node still routes the slot to it when the gate times out."""
    controls.call("d", "MSET s1{g} 0 s2{g} 0")
    controls.copy()
    controls.withhold_maps("b")
    controls.hand_over()
    controls.world.run(GATE_TIMEOUT_S)
    controls.begin("b", "GET s1{g}")
    controls.begin("d", "SCRIPT_ONE_KEY - | GET s{s} | SET s2{g} 1")


def _fail_over_during_the_handover(controls: Migrations, tag: str, command: str) -> None:
    """Shard 0 has three replicas. Its next leader `c` gets `command` before it has applied the handover in its log.

    It cannot publish the new map either, because `b` does not report that it has synced it.
    """
    world = controls.world
    controls.call("a", "MSET s{two} 0 s{a} 0")
    controls.copy(tag, target=1)
    controls.kill_coordinator_during_handover()
    controls.is_delayed = lambda _target, message: message[:2] == [PREVOTE, 0]
    world.run(GATE_TIMEOUT_S)
    for name in "bc":
        controls.slow_disk(name, 0.1)
    controls.is_delayed = lambda target, message: (
        target == "c" and message[0] in (PREVOTE, reports.REPORT, reports.MARK_REQUEST)
    )
    unsent = [command]

    def on_elected(_node: SimNode) -> None:
        if unsent:
            controls.send("c", unsent.pop())

    world.elected = on_elected
    controls.wait(lambda: not unsent, "shard 0 has a new leader")
    world.run(1.0)


@script
def write_after_a_failover(controls: Migrations) -> None:
    _fail_over_during_the_handover(controls, "a", "SET s{a} 1")


@script
def transaction_after_a_failover(controls: Migrations) -> None:
    _fail_over_during_the_handover(controls, "two", "MSET s{two} 1 s{a} 1")
