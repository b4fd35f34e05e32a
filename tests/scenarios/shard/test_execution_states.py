"""Each reason to suspend an execution has its state, which decides whether Raft changes wait. `a` leads shard 0."""

import pytest

from respkv.shard.pipeline.leading.execution import State
from tests.sim import cold
from tests.sim.cluster import Sim
from tests.sim.executions import slow_scripts

LOOP = "redis.call('SET', KEYS[1], 1) for i = 1, 1e6 do end "
GET_UNDECLARED = "redis.call('SET', KEYS[1], 1) return redis.call('GET', 'cold')"


def prepare(sim):
    sim.call("a", "SET cold value")
    sim.run(0.1)
    cold.evict(sim, "a", page_bytes=1)
    slow_scripts(sim)
    return sim.replica("a").leader_role.execution


@pytest.mark.parametrize(
    ("command", "shards", "state", "is_slow", "reply"),
    [
        (["EVAL", LOOP, 1, "key"], 1, State.AWAITS_SLICE, True, None),
        (["EVAL", LOOP + GET_UNDECLARED, 1, "key"], 1, State.AWAITS_DISK, True, b"value"),
        ("MSET a 1 b 1 c 1 d 1 e 1 f 1", 2, State.AWAITS_SHARD, False, b"OK"),
    ],
)
def test_an_execution_is_suspended_in_the_state_of_its_reason(command, shards, state, is_slow, reply):
    with Sim(shards=shards, read_mode="readindex", engine="bitcask") as sim:
        execution = prepare(sim)
        wire = sim.send("a", command)
        sim.run_until(lambda: execution.state is state)
        assert (execution.is_suspended, execution.is_slow) == (True, is_slow)
        assert wire.reply() == reply
        assert execution.state is State.IDLE
        assert not any([execution.is_suspended, execution.is_slow, execution.batches])
