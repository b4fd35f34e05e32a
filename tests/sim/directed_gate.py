"""Directed scripts in which one of the gate's rules in `docs/internals/migration.md` matters.

`tests.sim.migration_controls` describes their cluster and the hash tags in their commands.
"""

from __future__ import annotations

import math
from functools import partial

from respkv.control.membership import reports
from respkv.control.migration.messages import GateDrained, OpenGate
from respkv.raft.messages import PREVOTE, REPLICA_KIND_MAX
from respkv.shard.protocol.messages import ForwardResponse
from tests.sim.directed_cross_shard import STEP_S
from tests.sim.invariants import Broken
from tests.sim.migration_controls import GATE_TIMEOUT_S, Migrations, RawClient, script

_OVERDUE_S = 1.5  # longer than the timeout of a command

# -- closing and opening


@script
def write_while_the_gate_is_closed(controls: Migrations) -> None:
    """The gate holds a write, and an earlier leader's `OpenGate` arrives. The new map then releases the write."""
    world, node = controls.world, controls.world.nodes["d"]
    controls.copy()
    controls.begin_slow_handover()
    write = controls.begin("d", "SET s{g} 1")
    earlier_term = world.nodes["a"].replicas[0].group.term - 1
    world.at(world.now, node, partial(node.deliver, "a", OpenGate(0, earlier_term).wire()))
    controls.expect_success(write, 0.5)


@script
def write_in_flight_as_the_gate_closes(controls: Migrations) -> None:
    """The write delays the handover, and reaches the target only with it."""
    controls.copy()
    controls.hold("db")
    write = controls.send("d", "SET s{g} 1")
    controls.run_until_step("gate_closed")
    controls.world.run(2 * STEP_S)
    controls.release("db")
    controls.expect_success(write)


@script
def delayed_confirmation(controls: Migrations) -> None:
    """The coordinator reopens the gates without the confirmation of `d`, which arrives during the next closure."""
    world = controls.world
    controls.copy()
    controls.hold("da", GateDrained)
    controls.run_until_step("gate_closed")
    controls.expect_success(controls.send("d", "SET s{g} 0"), 0.6)
    world.run(0.5)
    controls.hold("db")
    write = controls.send("d", "SET s{g} 1")
    controls.run_until_step("gate_closed")
    controls.release("da")
    world.run(2 * STEP_S)
    controls.release("db")
    controls.expect_success(write)


@script
def coordinator_fails_with_the_gates_closed(controls: Migrations) -> None:
    controls.copy()
    controls.hold("da", GateDrained)
    controls.run_until_step("gate_closed")
    controls.world.run(STEP_S)
    controls.world.nodes["a"].kill()
    controls.drop_held("da")
    controls.expect_success(controls.send("b", "SET s{g} 1"), GATE_TIMEOUT_S + STEP_S)


@script
def failover_with_the_gates_closed(controls: Migrations) -> None:
    """Shard 0 has three replicas. Its next leader applies the handover, but lacks the report to publish the map."""
    world = controls.world
    controls.copy()
    controls.kill_coordinator_during_handover()
    controls.is_delayed = lambda _target, message: message[0] in (reports.REPORT, reports.MARK_REQUEST)
    write = controls.send("b", "SET s{g} 1")
    controls.wait(lambda: world.leader_of(0), "shard 0 has a new leader")
    world.run(0.5)
    controls.heal()
    controls.expect_success(write)


@script
def coordinator_is_deposed(controls: Migrations) -> None:
    """Shard 0 has three replicas. Its leader steps down with the handover in flight, and the next one commits it."""
    world = controls.world

    def isolate_leader() -> None:
        controls.is_delayed = lambda target, message: (
            message[0] <= REPLICA_KIND_MAX and message[1] == 0 and (target == "a" or message[0] == PREVOTE)
        )

    controls.copy()
    controls.run_until_step("handover_proposed", isolate_leader)
    write = controls.send("b", "SET s{g} 1")
    controls.wait(lambda: world.leader_of(0) is None, "the coordinator steps down")
    world.run(STEP_S)
    controls.heal()
    controls.expect_success(write)


# -- what delays the gate


@script
def slow_command_on_the_source(controls: Migrations) -> None:
    """The gates must stay open for the clients of other shards."""
    controls.copy()
    controls.slow_command(1, 1.0)
    controls.send("d", "INCR c{s}")
    controls.world.run(0.4)
    controls.allow_handover()
    for _ in range(8):
        controls.expect_success(controls.begin("c", "INCR c{two}"), STEP_S)


@script
def client_stops_reading(controls: Migrations) -> None:
    """A read is queued when its client's write buffer fills, so it is not forwarded while the gate is open."""
    world, client = controls.world, controls.connect("d")
    controls.copy()
    controls.hold("db")
    controls.begin("d", "GET s{s}")
    client.send("GET s{s}")
    world.act(world.nodes["d"], client.socket.protocol.pause_writing)
    controls.release("db")
    controls.allow_handover()
    world.run_until(lambda: world.cluster_map.copying is None, 1.0, "the slot is handed over")
    client.close()


# -- CLIENT PAUSE


@script
def gate_opens_during_a_pause(controls: Migrations) -> None:
    admin = controls.connect("d", cluster_view=True)
    controls.copy()
    controls.begin_slow_handover()
    write = controls.begin("d", "SET s{g} 1")
    admin.execute("CLIENT PAUSE 60000 WRITE")
    controls.finish()
    if write.completed < math.inf:
        raise Broken("a write is answered during CLIENT PAUSE")
    admin.execute("CLIENT UNPAUSE")
    controls.expect_success(write)


@script
def pause_ends_while_the_gate_is_closed(controls: Migrations) -> None:
    admin = controls.connect("d", cluster_view=True)
    controls.copy()
    admin.execute("CLIENT PAUSE 60000 WRITE")
    write = controls.begin("d", "SET s{g} 1")
    controls.begin_slow_handover()
    admin.execute("CLIENT UNPAUSE")
    controls.expect_success(write)


# -- commands between two steps


def _deliver_during_the_handover(controls: Migrations) -> None:
    """Releases the link `"cd"`. Shard 2 takes no part in the handover, so `d` has confirmed without its replies."""
    controls.begin_slow_handover()
    controls.release("cd")
    controls.finish()


@script
def script_needs_another_shard(controls: Migrations) -> None:
    """Shard 2 rolls the script back, so that it must be submitted to shard 0, which is the target."""
    controls.call("d", "SET s{two} 0")
    controls.copy(target=0)
    controls.hold("cd")
    transaction = controls.begin("d", "SCRIPT_ONE_KEY - | SET s{two} 1 | SET s{g} 1")
    _deliver_during_the_handover(controls)
    controls.expect_success(transaction)


@script
def read_awaits_validation(controls: Migrations) -> None:
    """MGET has read from the source before the gate closes, and from shard 2 afterwards."""
    controls.call("d", "MSET s{g} 0 s{two} 0")
    controls.copy(target=0)
    controls.hold("cd")
    read = controls.begin("d", "MGET s{g} s{two}")
    _deliver_during_the_handover(controls)
    controls.expect_success(read)


@script
def blocked_read_is_woken(controls: Migrations) -> None:
    """XREAD waits on the source and on shard 2, for keys that do not move. Shard 2 triggers its next attempt."""
    reader = controls.connect("d")
    reader.send("XREAD BLOCK 0 STREAMS x{s} x{two} 0 0")
    controls.copy(target=0)
    controls.hold("cd")
    controls.connect("c").execute("XADD x{two} 1-1 field value")
    _deliver_during_the_handover(controls)
    if not isinstance(reply := reader.reply(), list):
        raise Broken(f"a client sees the handover: {reply}")


@script
def undelivered_element(controls: Migrations) -> None:
    """A blocked client disconnects before its element arrives. The gate then delays the push that returns it."""
    client, other = controls.connect("d"), controls.connect("c")
    client.send("BLPOP q{g} 0")
    controls.copy()
    controls.hold("bd")
    other.execute("RPUSH q{g} element")
    client.close()
    controls.run_until_step("gate_closed")
    controls.world.run(STEP_S)
    controls.release("bd")
    controls.finish()
    if other.execute("LRANGE q{g} 0 -1") != [b"element"]:
        raise Broken("an undelivered element is lost")


@script
def push_back_times_out(controls: Migrations) -> None:
    """The push that returns an element gets no response in time. Once it is lost, and once it arrives late."""
    other = controls.connect("b")
    for is_lost in (True, False):
        client = controls.connect("d")
        client.send("BLPOP q{g} 0")
        controls.world.run(STEP_S)
        controls.hold("bd")
        other.execute("RPUSH q{g} element")
        client.close()
        controls.world.run(STEP_S)
        controls.hold("db")
        controls.release("bd")
        controls.world.run(_OVERDUE_S)
        if is_lost:
            controls.reconnect("db")
        controls.release("db")
        _expect_one_element(controls, other, "q{g}")


@script
def pop_times_out(controls: Migrations) -> None:
    """A pop on one shard, on the leading key of several shards, and in a transaction is answered too late."""
    client, other = controls.connect("d"), controls.connect("b")
    for link, keys in (("bd", "q{g}"), ("bd", "q{g} q{two}"), ("ad", "q{two} q{g}")):
        other.execute("RPUSH q{g} element")
        controls.hold(link, ForwardResponse)
        if not str(client.execute(f"BLPOP {keys} 0")).startswith("TIMEOUT"):
            raise Broken("the pop has not timed out")
        controls.release(link)
        _expect_one_element(controls, other, "q{g}")


def _expect_one_element(controls: Migrations, client: RawClient, key: str) -> None:
    controls.world.run(_OVERDUE_S)
    if (elements := client.execute(f"LPOP {key} 2")) != [b"element"]:
        raise Broken(f"an undelivered element is lost or duplicated: {elements}")


# -- transactions with a keyspace-wide command


def _connect_to_leader_of_two_shards(controls: Migrations, target: int) -> RawClient:
    """Stages a key of shard 1. Returns a cluster client of `c`, for which SCAN covers the shards 1 and 2."""
    controls.call("c", "SET s{g} 0")
    controls.transfer_leadership(1, "c")
    controls.copy(target=target)
    client = controls.connect("c", cluster_view=True)
    client.execute("MULTI", "INCR c{two}", "SCAN 0 MATCH s{g}* COUNT 100000")
    return client


@script
def exec_has_parts_to_submit(controls: Migrations) -> None:
    """The gate closes while EXEC executes on shard 2, which takes no part in the handover."""
    client = _connect_to_leader_of_two_shards(controls, target=0)
    controls.slow_command(2, 0.2)
    client.send("EXEC")
    controls.allow_handover()
    _, keys = client.reply()
    if isinstance(keys, Exception):
        raise Broken(f"a client sees the handover: {keys}")


@script
def exec_misses_the_gate(controls: Migrations) -> None:
    """Node `c` is partitioned while EXEC commits on the target. It gets the new map before it learns the outcome."""
    network, client = controls.world.network, _connect_to_leader_of_two_shards(controls, target=2)
    controls.is_delayed = lambda target, message: target == "c" and message[0] <= REPLICA_KIND_MAX
    client.send("EXEC")
    controls.world.run(STEP_S)
    network.partition("ab", "c", notice=True)
    controls.finish()
    network.heal()
    controls.wait_for_map("c")
    controls.heal()
    _, scanned = client.reply()
    if scanned == [b"0", []]:
        raise Broken("SCAN misses a key that has moved between two of its shards")


# -- blocked clients


@script
def blocked_clients(controls: Migrations) -> None:
    """Clients of two nodes wait for a list that moves. One of the nodes misses the gate."""
    pops = [controls.begin(through, "BLPOP q{g} 0") for through in "cd"]
    controls.copy()
    controls.disconnect_from_coordinator("d")
    controls.finish()
    controls.call("c", "RPUSH q{g} one two")
    for pop in pops:
        controls.expect_success(pop, 1.0)


@script
def blocked_clients_register_late(controls: Migrations) -> None:
    """The clients of `d` reach the target after a later client, and after an entry was added to their stream."""
    first, reader, later, writer = map(controls.connect, "ddcc")
    reader.send("XREAD BLOCK 0 STREAMS x{g} $")
    first.send("BLPOP q{g} 0")
    controls.copy()
    later.send("BLPOP q{g} 0")
    controls.withhold_maps("d")
    controls.hand_over()
    writer.execute("XADD x{g} 1-1 field value")
    controls.heal()
    controls.wait_for_map("d")
    controls.world.run(2 * STEP_S)
    if not reader.socket.received:
        raise Broken("XREAD skips an entry that was added while it was rerouted")
    writer.execute("RPUSH q{g} one two")
    if first.reply()[1] != b"one":
        raise Broken("a blocked client has lost its position in the wait queue")
