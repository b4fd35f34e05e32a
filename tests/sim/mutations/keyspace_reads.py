"""Planted bugs in reads of the whole keyspace, and in what scripts read."""

from __future__ import annotations

from typing import Any

from respkv.commands.core.fanout import RANDOMKEY
from respkv.server.dispatch.cross_shard.route import CrossShardRoute
from respkv.server.events.changes import Feed
from respkv.server.events.invalidation_order import Placement
from respkv.server.events.tracking import Tracker, Tracking
from respkv.shard.cross_shard import participant
from respkv.shard.cross_shard.round import Round
from tests.sim.mutations.order import _CALM
from tests.sim.mutations.planting import Replace, mutation, wrap

_SPREAD = _CALM | {"shards": 3, "latency_s": (0.0, 0.03), "steps": 10}


@mutation("KEYS and DBSIZE read each shard at a moment of its own", tasks=("renamer",) * 4, **_SPREAD)
def keyspace_read_shard_by_shard(replace: Replace) -> None:
    @wrap(replace, CrossShardRoute, "takes_command")
    def takes_command(original: Any, self: CrossShardRoute, session: Any, request: Any) -> bool:
        return not request.spec.routing.reads_keyspace and original(self, session, request)


@mutation("RANDOMKEY replies null if each shard was empty at some moment")
def no_random_key_taken_on_trust(replace: Replace) -> None:
    @wrap(replace, CrossShardRoute, "takes_command")
    def takes_command(original: Any, self: CrossShardRoute, session: Any, request: Any) -> bool:
        return request.spec.fan_out is not RANDOMKEY and original(self, session, request)


@mutation("a script's undeclared keys are not tracked", tasks=("caching writer", "script reader") * 2, **_SPREAD)
def undeclared_keys_not_tracked(replace: Replace) -> None:
    replace(Feed, "script_read", lambda *_args: None)


@mutation("only the coordinator reports what a script reads")
def participant_reports_no_reads(replace: Replace) -> None:
    replace(participant, "report_read", lambda *_args: None)


@mutation("an invalidation precedes the reply of a script that has read the old value")
def invalidation_only_before_a_script(replace: Replace) -> None:
    replace(Placement, "has_script", lambda *_args: False)


@mutation("missed changes invalidate a script's reply only if its reads were reported")
def script_holds_no_shard(replace: Replace) -> None:
    def expect_script_reads(_self: Tracking, tracker: Tracker) -> None:
        tracker.caches_scripts = True

    replace(Tracking, "expect_script_reads", expect_script_reads)


@mutation("a round keeps any amount of replies")
def kept_replies_unlimited(replace: Replace) -> None:
    @wrap(replace, Round, "submit")
    def submit(original: Any, self: Round, *args: Any, **_options: Any) -> Any:
        return original(self, *args, is_kept=False)
