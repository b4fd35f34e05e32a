"""Directed scripts in which a node without a replica loses the response to a forwarded request.

They use the cluster of `tests.sim.directed_cross_shard`: node `d` forwards to `b`, the only replica of shard 1.
"""

from __future__ import annotations

from functools import partial

from respkv.shard.protocol.messages import Forward, ForwardResponse
from tests.sim.directed_cross_shard import LIST1, OTHER1, STEP_S, X1, Controls, script


@script
def response_is_lost(controls: Controls) -> None:
    controls.hold("bd", ForwardResponse)
    write = controls.begin("d", f"INCR {X1}")
    controls.reconnect("bd")
    controls.release("bd")
    controls.await_reply(write)


@script
def query_for_a_queued_batch(controls: Controls) -> None:
    """The batch waits for a slow entry, so it is not in the log when its node asks for the outcome."""
    controls.call("d", f"INCR {X1}")
    controls.slow_disk("b", 0.8)
    controls.begin("b", f"INCR {OTHER1}")
    write = controls.begin("d", f"INCR {X1}")
    controls.repair_disk("b")
    controls.await_reply(write)


@script
def request_arrives_after_its_query(controls: Controls) -> None:
    """The leader reads a request from the old connection after it has answered the query on the new one."""
    world, leader = controls.world, controls.world.nodes["b"]
    controls.hold("db", Forward)
    write = controls.begin("d", f"INCR {X1}")
    request = controls.held("db")[0]
    controls.reconnect("db")
    controls.release("db")
    controls.await_reply(write)
    world.at(world.now, leader, partial(leader.deliver, "d", request))
    world.run(STEP_S)


@script
def leader_restarts_after_serving_a_waiter(controls: Controls) -> None:
    """The new process knows only from its log that the blocked client was served."""
    leader = controls.world.nodes["b"]
    pop = controls.begin("d", f"BLPOP {LIST1} 0")
    controls.hold("bd")
    controls.call("b", f"RPUSH {LIST1} item")
    leader.kill()
    controls.drop_held("bd")
    leader.start()
    controls.await_reply(pop)
