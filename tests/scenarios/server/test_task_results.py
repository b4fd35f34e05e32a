"""A task queue that works like Celery loses neither a task nor its result, whenever the leader crashes."""

import pytest

from tests.scenarios.server.pushes import message, subscribe
from tests.sim.cluster import Sim

CRASHES_AFTER_S = [0.0, 0.001, 0.002, 0.004]  # from before a write is forwarded until after its commit


@pytest.mark.parametrize("after_s", CRASHES_AFTER_S)
def test_a_blocked_worker_gets_a_task_once(after_s):
    with Sim() as sim:
        worker = sim.send("c", "BRPOP tasks urgent 10")
        sim.run(0.1)
        producer = sim.send("b", "LPUSH tasks task")
        sim.run(after_s)
        sim.kill("a")
        assert (producer.reply(), worker.reply()) == (1, [b"tasks", b"task"])
        assert worker("LLEN tasks") == 0


@pytest.mark.parametrize("after_s", CRASHES_AFTER_S)
def test_a_subscriber_gets_the_result_once(after_s):
    with Sim() as sim:
        subscriber = subscribe(sim, "c")
        sim.send("b", "MULTI", "SETEX result 100 done", "PUBLISH news done", "EXEC")
        sim.run(after_s)
        sim.kill("a")
        assert subscriber.reply() == message("done")
        assert subscriber("PING") == [b"pong", b""]
