"""Planted bugs in the detection of a failed leader, and in the election that follows."""

from __future__ import annotations

from typing import Any

from respkv.raft.elections import Elections
from respkv.raft.timing import NEVER
from respkv.server.limits import stalls
from respkv.server.sentinel.selection import MasterSelection
from respkv.shard.replica.replica import Replica
from tests.sim.mutations.planting import Replace, mutation, wrap


@mutation("followers wait for the election timeout although their leader is gone")
def gone_leader_awaited(replace: Replace) -> None:
    replace(Elections, "on_peer_gone", lambda _self, _name: None)


@mutation("a follower votes at once although its leader, which seems gone, may have a lease")
def lease_of_gone_leader_ignored(replace: Replace) -> None:
    replace(Elections, "link_up", lambda self, name, **_: self._without_lease.add(name))


@mutation("followers that hurry grant each other their pre-votes")
def mutual_prevotes(replace: Replace) -> None:
    replace(Elections, "_favors", lambda _self, _priority: True)


@mutation("a follower that hurries campaigns before it has heard from a rival")
def rival_not_awaited(replace: Replace) -> None:
    replace(Elections, "_may_have_rival", lambda _self, _granted: False)


@mutation("a follower hurries for a peer that is not its leader")
def hurries_for_any_peer(replace: Replace) -> None:
    @wrap(replace, Elections, "on_peer_gone")
    def on_peer_gone(original: Any, self: Elections, _name: str) -> None:
        original(self, self._core.leader_id)


@mutation("a restarted follower hurries, although it does not know whether the last leader has a lease")
def hurries_after_restart(replace: Replace) -> None:
    @wrap(replace, Elections, "on_peer_gone")
    def on_peer_gone(original: Any, self: Elections, name: str) -> None:
        if self._core.leader_id is None:
            self._gone_term, self.last_leader_contact = self._core.term, NEVER
        original(self, name)


@mutation("a new leader does not tell the nodes without a replica")
def position_not_sent(replace: Replace) -> None:
    replace(Replica, "_send_position", lambda _self: None)


@mutation("an announced stall outlives its work")
def stall_outlives_its_work(replace: Replace) -> None:
    replace(stalls.Stalls, "tick", lambda _self: None)


@mutation("an announcement is withdrawn between two stalls")
def stall_ends_within_a_chain(replace: Replace) -> None:
    replace(stalls, "LATE_TICK_S", float("inf"))


@mutation("an announcement is withdrawn while its request waits for a peer")
def stall_ends_before_the_reply(replace: Replace) -> None:
    replace(stalls.Stalls, "_has_large_work", lambda _self: False)


@mutation("Sentinel names a silent master until its link closes")
def silent_master_stays(replace: Replace) -> None:
    replace(MasterSelection, "set_silent", lambda _self, _peers: None)


@mutation("a node that hears from nobody makes itself the Sentinel master")
def deaf_node_takes_over(replace: Replace) -> None:
    replace(MasterSelection, "set_silent", lambda self, peers: setattr(self, "_silent", set(peers)))
