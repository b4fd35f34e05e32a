"""Planted bugs in the rules for batches that change nothing (`respkv.shard.pipeline.unlogged`)."""

from __future__ import annotations

from respkv.shard.pipeline import leader, unlogged
from respkv.shard.state import machine
from tests.sim.planting import Replace, mutation


@mutation("a batch that changes nothing is answered without a lease or a confirmation")
def unlogged_without_confirmation(replace: Replace) -> None:
    replace(leader, "confirm_leadership", lambda *_: None)


@mutation("a batch that has seen a key expire gets no entry")
def expiry_not_logged(replace: Replace) -> None:
    replace(machine, "may_have_expired_since_entry", lambda *_: False)


@mutation("the next entry lacks the replies of unlogged batches")
def unlogged_replies_forgotten(replace: Replace) -> None:
    replace(unlogged, "KEPT_PER_NODE", 0)
