"""Planted bugs in the rules by which a subscriber gets every message, or is disconnected."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from respkv.server.events.changes import Feed
from respkv.server.events.channels import Channels
from respkv.server.events.gaps import GapDetector
from respkv.server.events.numbering import MessageNumbering
from respkv.server.events.peer_messages import PeerMessages, TermNotice
from respkv.shard.replica.leader_transfer import LeaderTransfers
from tests.sim.mutations.order import _CALM
from tests.sim.mutations.planting import Replace, mutation, wrap
from tests.sim.parameters import DELIVERY_TASKS, FAULTS, NOTIFICATIONS


def _only(*faults: str) -> dict[str, Any]:
    weights = dict.fromkeys(FAULTS, 0.0) | dict.fromkeys(faults, 1.0)
    return _CALM | {"tasks": DELIVERY_TASKS, "shards": 3, "options": NOTIFICATIONS, "steps": 12, "faults": weights}


def _ignore_notices(replace: Replace, where: Callable[[TermNotice], object]) -> None:
    @wrap(replace, GapDetector, "_check_notice")
    def check_notice(original: Callable[..., None], self: GapDetector, notice: TermNotice) -> None:
        if not where(notice):
            original(self, notice)


@mutation("subscribers stay connected after a gap", seed=2, **_only("cut", "heal", "kill", "start"))
def subscribers_stay_connected(replace: Replace) -> None:
    replace(Channels, "disconnect", lambda *_: None)


@mutation("a leader hands over before it has sent the events of its writes", **_only("transfer"))
def planned_change_disconnects(replace: Replace) -> None:
    transfer_does_not_wait(replace)


@mutation("a transfer does not wait for the leader's messages and events")
def transfer_does_not_wait(replace: Replace) -> None:
    replace(LeaderTransfers, "may_transfer", lambda _self: True)


@mutation("an election without a transfer disconnects no subscriber")
def failover_not_announced(replace: Replace) -> None:
    _ignore_notices(replace, lambda notice: notice.leads and notice.number)


@mutation("a leader that steps down with unfinished writes disconnects no subscriber")
def unfinished_term_not_announced(replace: Replace) -> None:
    _ignore_notices(replace, lambda notice: not notice.leads)


@mutation("a new link to a leader disconnects no subscriber")
def leaders_link_trusted(replace: Replace) -> None:
    _ignore_notices(replace, lambda notice: not notice.number)


@mutation("a former leader's link may close before the end of its term is announced")
def former_leader_forgotten(replace: Replace) -> None:
    replace(GapDetector, "link_down", lambda _self, _peer: None)


@mutation("a former leader's events are delivered after those of its successor")
def late_notifications_accepted(replace: Replace) -> None:
    replace(GapDetector, "on_events", lambda _self, _peer, _shard: None)


@mutation("a node does not compare the numbers of messages with its peers'")
def message_numbers_not_compared(replace: Replace) -> None:
    replace(MessageNumbering, "_check_number", lambda _self, _sender, _number: None)


@mutation("a node does not tell a peer that it has dropped a message")
def dropped_message_not_announced(replace: Replace) -> None:
    replace(PeerMessages, "_report_drops", lambda _self: None)


@mutation("a node that is cut off from the majority keeps its subscribers")
def isolation_not_noticed(replace: Replace) -> None:
    replace(GapDetector, "_check_contact", lambda _self: None)


@mutation("PUBLISH succeeds although no majority has the message")
def publish_needs_no_majority(replace: Replace) -> None:
    replace(PeerMessages, "_is_majority", lambda _self, _peers: True)


@mutation("a message overtakes the invalidations of a leader that is late")
def late_leader_not_invalidated(replace: Replace) -> None:
    replace(Feed, "invalidate_from", lambda _self, _nodes: None)


@mutation("a node does not announce the messages that it will publish after a commit")
def owed_message_forgotten(replace: Replace) -> None:
    replace(GapDetector, "_on_owed", lambda *_, **__: None)
