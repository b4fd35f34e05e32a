"""Exchanges reports between nodes, so that any node can plan a membership change and show its progress.

A *report* has a node's zone (failure domain), its revision of the cluster map (the replicated topology) and the Raft
membership of the shards that it leads. A node sends its report to each peer when they connect and whenever it changes,
so an idle cluster sends none.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

import msgspec

from respkv.cluster.map import MEMBERSHIP_VERSION, NEWEST_VERSION
from respkv.cluster.reports import ClusterView, Report
from respkv.net.schema import Message, decode_field, parse_message

if TYPE_CHECKING:
    from respkv.peers.peers import Peers

REPORT: Final = 75
MARK_REQUEST: Final = 76


class ReportMessage(Message, tag=REPORT):
    """The sender's report as MessagePack. The field `shard`, which every peer message has, is unused."""

    report: bytes


class MarkRequest(Message, tag=MARK_REQUEST):
    """Asks the receiver to mark its data directory, so that older releases refuse to open it.

    This precedes an upgrade of the cluster version, which selects the peer protocol and disk formats. The receiver's
    next report confirms the mark.
    """


SHAPES: Final[dict[int, type[ReportMessage | MarkRequest]]] = {REPORT: ReportMessage, MARK_REQUEST: MarkRequest}


class Reports:
    """The latest reports of this node and its connected peers.

    `mark` marks this node's data directory as described in `MarkRequest`.
    """

    def __init__(self, node: str, peers: Peers, unix_ms: Callable[[], int], mark: Callable[[], object]) -> None:
        self._node = node
        self._peers = peers
        self._unix_ms = unix_ms
        self._mark = mark
        self._reports: dict[str, Report] = {}
        self._sent: dict[str, Report] = {}
        self._started_ms = unix_ms()
        self._since_ms: dict[str, int] = {}

    def view(self) -> ClusterView:
        versions = {peer: self._peers.version_of(peer) for peer in list(self._peers.links)}
        return ClusterView(versions | {self._node: NEWEST_VERSION}, dict(self._reports))

    def since_ms(self, node: str) -> int:
        """Returns when the link to `node` last came up or went down, or else when this node started, in Unix ms."""
        return self._since_ms.get(node, self._started_ms)

    def publish(self, report: Report) -> None:
        """Sets this node's report, and sends it to the peers that do not have it."""
        self._reports[self._node] = report
        for peer in list(self._peers.links):
            if self._sent.get(peer) != report and self._peers.version_of(peer) >= MEMBERSHIP_VERSION:
                self._sent[peer] = report
                self._peers.send(peer, ReportMessage(0, msgspec.msgpack.encode(report)).wire())

    def request_mark(self, node: str) -> None:
        """Asks `node`, which may be this one, to mark its data directory as described in `MarkRequest`."""
        if node == self._node:
            self._mark()
        elif self._peers.version_of(node) >= MEMBERSHIP_VERSION:
            self._peers.send(node, MarkRequest(0).wire())

    def link_changed(self, peer: str) -> None:
        """Forgets what was exchanged over the previous link to `peer`."""
        self._reports.pop(peer, None)
        self._sent.pop(peer, None)
        self._since_ms[peer] = self._unix_ms()

    def receive(self, peer: str, wire: Any) -> None:
        """Handles a message from `peer`. Raises BadMessage, on which the caller must close the link."""
        message = parse_message(wire, SHAPES)
        if isinstance(message, MarkRequest):
            self._mark()
        else:
            self._reports[peer] = decode_field(message.report, Report)
