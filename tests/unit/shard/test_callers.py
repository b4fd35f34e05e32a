"""`submit`, `gather` and `awaited`, by which server code gets the replies to its own operations."""

import asyncio
from functools import partial
from unittest.mock import Mock

import pytest

from respkv.constants.tunables import Tunables
from respkv.replies import errors
from respkv.server.clients.batches import PipelineBatch
from respkv.shard.pipeline.batching.batcher import Batcher
from respkv.shard.pipeline.callers import awaited, finish, gather, submit
from tests.support.clock import stopped_clock

INCR = [b"INCR", b"key"]


def new_batcher():
    return Batcher(stopped_clock(), Tunables(), owner="shard")


def read_at_once(caller, token, args):
    caller.pending += 1
    caller.put(token, args[1])
    finish(caller)


def test_on_reply_gets_the_reply_or_the_error():
    batcher, replies = new_batcher(), []
    submit(batcher.write, INCR, replies.append)
    assert (replies, batcher.size, batcher.caller.client) == ([], 7, "")
    batcher.seal().applied([1])
    submit(batcher.write, INCR, replies.append)
    batcher.seal().fail(errors.oom())
    assert replies == [1, errors.oom()]


def test_on_failure_gets_the_errors_of_the_shard_but_not_those_of_the_command():
    batcher, replies, failures = new_batcher(), [], []
    submit(batcher.write, INCR, replies.append, on_failure=failures.append)
    batcher.seal().applied([errors.not_integer()])
    submit(batcher.write, INCR, replies.append, on_failure=failures.append)
    batcher.seal().fail(errors.oom())
    assert (replies, failures) == ([errors.not_integer()], [errors.oom()])


def test_only_an_operation_with_on_overdue_gets_its_reply_after_the_deadline():
    batcher, plain, tracked, overdue = new_batcher(), [], [], []
    submit(batcher.write, INCR, plain.append)
    submit(batcher.write, INCR, tracked.append, on_overdue=overdue.append)
    batch = batcher.seal()
    batch.time_out(errors.timeout())
    batch.applied([1, 2])
    assert (plain, tracked, overdue) == ([errors.timeout()], [2], [errors.timeout()])


def test_an_immediate_reply_is_delivered_after_the_read_has_returned():
    events = []
    submit(lambda *read: (read_at_once(*read), events.append("returned")), [b"ECHO", b"reply"], events.append)
    assert events == ["returned", b"reply"]


def test_a_write_is_recorded_in_the_handles_of_its_pipeline():
    handles = []
    submit(new_batcher().write, INCR, None, handles=handles)
    assert handles == ["shard"]


def test_gather_waits_for_every_shard_and_keeps_the_order():
    first, second, results = new_batcher(), new_batcher(), []
    operations = [(read_at_once, [b"ECHO", b"read"]), (first.write, INCR), (second.write, INCR), (first.write, INCR)]
    gather(operations, results.append)
    second.seal().fail(errors.oom())
    assert not results
    first.seal().applied([1, 2])
    assert results == [[b"read", 1, errors.oom(), 2]]


def test_a_reply_can_be_awaited_and_may_arrive_after_cancellation():
    async def scenario():
        batcher = new_batcher()
        cancelled, kept = (awaited(partial(submit, batcher.write, INCR)) for _ in range(2))
        cancelled.cancel()
        batcher.seal().applied([1, 2])
        return await kept

    assert asyncio.run(scenario()) == 2


@pytest.mark.parametrize("failing", [0, 1])
def test_the_plain_sets_of_one_pipeline_get_the_outcomes_of_their_own_batches(failing):
    batcher, pipeline, batches = new_batcher(), PipelineBatch(Mock(), 0, [], []), []
    for key in (b"a", b"b"):
        pipeline.replies.append(batcher.set_all(pipeline, [len(batches)], [[b"SET", key, b"v"]]))
        batches.append(batcher.seal())
    batches[1 - failing].applied([])
    batches[failing].fail(errors.cluster_down())
    assert pipeline.replies[failing].startswith(b"-CLUSTERDOWN")
    assert pipeline.replies[1 - failing] == b"+OK\r\n"
