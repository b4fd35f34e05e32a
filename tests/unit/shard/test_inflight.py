"""Batches that lose one leader after the other."""

from __future__ import annotations

from unittest.mock import MagicMock

from respkv import errors
from respkv.shard.pipeline.batcher import Caller, ClientBatch
from respkv.shard.pipeline.inflight import LEADERS_MAX, Outcomes
from respkv.shard.protocol.runs import Ops


def test_commands_that_no_leader_copes_with_are_given_up_in_the_end() -> None:
    outcomes = Outcomes(MagicMock(), MagicMock(), send=MagicMock(), wake=MagicMock())
    caller = MagicMock(spec=Caller, pending=1)
    batch = ClientBatch([Ops([[b"COPY", b"a", b"b"]])], [(caller, 7)], [caller], b"", 1.0, 0)
    outcomes.add(batch)
    for lost in range(1, LEADERS_MAX + 1):
        outcomes.queue.clear()
        outcomes.leader_lost([batch])
        outcomes.end_late(lost - 0.5)
        assert outcomes.queue == [batch]
        outcomes.postpone(lost + 1.0)
        caller.put.assert_not_called()
    outcomes.end_late(LEADERS_MAX + 0.5)
    assert not outcomes.queue
    caller.put.assert_called_once_with(7, errors.cluster_down())
