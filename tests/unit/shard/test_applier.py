"""The entries that a follower has decoded on receipt, and keeps until it applies them."""

from __future__ import annotations

from unittest.mock import MagicMock

from respkv.shard.pipeline.applier import DECODED_MAX, Applier
from respkv.shard.pipeline.batching.inflight import InFlightBatches
from respkv.shard.protocol.entry import Entry, encode_entry


def test_a_decoded_entry_is_reused_only_for_the_same_command() -> None:
    machine = MagicMock()
    inflight = InFlightBatches(MagicMock(), MagicMock(), send=MagicMock(), wake=MagicMock())
    applier = Applier(
        "b",
        MagicMock(writer=machine),
        inflight,
        MagicMock(),
        is_vouched=lambda *_: False,
        leads=lambda: False,
        wake=MagicMock(),
        offload=MagicMock(),
        fatal=MagicMock(),
        on_deliveries=MagicMock(),
        on_term_applied=MagicMock(),
    )
    command, other = (encode_entry(now_ms, [], []) for now_ms in (1, 2))
    decoded = Entry(7, [], [])
    applier.keep_decoded(5, command, decoded)
    applier.keep_decoded(6, command, decoded)
    applier.apply(5, 1, command)
    assert machine.apply.call_args.args[2] == 7
    applier.apply(6, 1, other)  # a different leader's entry at the same index
    assert machine.apply.call_args.args[2] == 2
    assert not applier._decoded
    for index in range(7, 8 + DECODED_MAX):
        applier.keep_decoded(index, command, decoded)
        assert len(applier._decoded) <= DECODED_MAX
    applier.apply(7, 1, command)
    assert machine.apply.call_args.args[2] == 1
