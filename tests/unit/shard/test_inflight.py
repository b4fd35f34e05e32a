"""Batches whose leaders fail one after the other."""

from __future__ import annotations

from unittest.mock import MagicMock

from respkv import errors
from respkv.shard.pipeline.batcher import ClientBatch
from respkv.shard.pipeline.callers import Caller
from respkv.shard.pipeline.inflight import LEADERS_MAX, InFlightBatches
from respkv.shard.protocol.runs import Ops


def test_a_batch_that_outlasts_several_leaders_eventually_fails() -> None:
    inflight = InFlightBatches(MagicMock(), MagicMock(), send=MagicMock(), wake=MagicMock())
    caller = MagicMock(spec=Caller, pending=1)
    batch = ClientBatch([Ops([[b"COPY", b"a", b"b"]])], [(caller, 7)], [caller], b"", 1.0, 0)
    inflight.add(batch)
    for lost in range(1, LEADERS_MAX + 1):
        inflight.queue.clear()
        inflight.leader_lost([batch])
        inflight.fail_overdue(lost - 0.5)
        assert inflight.queue == [batch]
        inflight.postpone(lost + 1.0)
        caller.fail_command.assert_not_called()
    inflight.fail_overdue(LEADERS_MAX + 0.5)
    assert not inflight.queue
    caller.fail_command.assert_called_once_with(7, errors.cluster_down())
