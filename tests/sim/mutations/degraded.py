"""Planted bugs in the handling of degraded nodes (`respkv.server.limits.degradation`)."""

from __future__ import annotations

from respkv.shard.pipeline.batching.admission import Admission
from tests.sim.mutations.planting import Replace, mutation


@mutation("a degraded follower rejects the writes of its clients")
def restrictions_never_waived(replace: Replace) -> None:
    replace(Admission, "waive", lambda _self, _is_waived: None)
