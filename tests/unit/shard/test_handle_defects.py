"""Defects 9 and 10 of PySyncObj (`tests/unit/raft/test_pysyncobj_workarounds.py`) return without the workarounds."""

import pytest

from respkv.shard.handle import ShardHandle
from respkv.shard.pipeline.inflight import InFlightBatches
from tests.unit.shard import test_handle

make = test_handle.make


def test_a_leader_that_steps_down_answers_nothing_without_the_workaround(make, monkeypatch):
    monkeypatch.setattr(InFlightBatches, "resolve_older", lambda self, term: None)
    monkeypatch.setattr(ShardHandle, "tick", lambda self: None)
    with pytest.raises(AssertionError):
        test_handle.test_a_proposal_without_a_majority_times_out_and_may_still_be_applied(make)


def test_a_lost_forwarded_command_is_never_answered_without_the_workaround(make, monkeypatch):
    monkeypatch.setattr(ShardHandle, "tick", lambda self: None)
    with pytest.raises(AssertionError):
        test_handle.test_a_forwarded_batch_without_a_response_times_out(make)
