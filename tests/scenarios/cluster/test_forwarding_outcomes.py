"""A node without a replica recovers the outcomes of forwarded commands."""

from __future__ import annotations

from typing import Any

from respkv.shard.protocol.messages import APPLIED, FORWARDED, OUTCOME_REPORT, SERVED
from tests.scenarios.cluster.changes import waiters
from tests.sim.cluster import Sim
from tests.sim.mutations import finds


def has_replies_of_shard_0(message: Any) -> bool:
    kind = message[0]
    has_replies = kind == SERVED or (kind == FORWARDED and message[3] == APPLIED)
    return (has_replies or (kind == OUTCOME_REPORT and message[5])) and message[1] == 0


@finds("outcomes_never_queried", "outcome_log_not_searched", "waiter_search_ignores_log")
def test_commands_are_applied_once_and_answered_although_their_responses_are_lost() -> None:
    with Sim(nodes=4, shards=2) as sim:
        assert 0 not in sim["d"].replicas
        (counter, jobs), [remote], client = sim.keys_of_shard(0, 2), sim.keys_of_shard(1), sim.connect("d")

        def across_reconnect(*commands: Any) -> Any:
            """Returns the last reply to `commands`, whose response is lost with the link to the leader."""
            lost = sim.hold(targets="d", where=has_replies_of_shard_0)
            client.send(*commands)
            sim.run_until(lambda: lost.messages)
            lost.discard()
            sim.reconnect("a", "d")
            return client.replies(len(commands))[-1]

        assert across_reconnect(["EVAL", "return redis.call('INCR', KEYS[1])", 1, counter]) == 1
        assert across_reconnect("MULTI", f"INCR {counter}", f"INCR {counter}", "EXEC") == [2, 3]

        blocked = sim.send("d", f"BLPOP {jobs} 0")
        sim.run_until(lambda: waiters(sim, "d", 0))
        lost = sim.hold(targets="d", where=has_replies_of_shard_0)
        sim.call("a", f"RPUSH {jobs} job")
        client.send("MULTI", f"INCR {counter}", f"INCR {remote}", "EXEC")
        sim.run_until(lambda: {message[0] for *_, message in lost.messages} >= {SERVED, FORWARDED})
        sim.wait_caught_up()
        for replica in sim.world.replicas_of(0):  # as after a restart, only the log shows that the client was served
            replica.machine.wait_queues._served.clear()
            replica.machine.wait_queues.known_from = replica.machine.applied
        sim.kill(sim.leader(0))
        lost.discard()

        assert client.replies(4)[-1] == [4, 1]
        assert blocked.reply() == [jobs.encode(), b"job"]
        assert client(f"MGET {counter} {remote}") == [b"4", b"1"]
