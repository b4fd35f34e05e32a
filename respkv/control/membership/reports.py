"""Exchanges reports between nodes, so that any node can plan a membership change and show its progress.

A report has a node's zone, its revision of the cluster map and the Raft membership of the shards that it leads. A node
sends its report to each peer when they connect and whenever it changes, so an idle cluster sends none.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, ClassVar, Final

import msgspec

from respkv.cluster.map import DOCUMENTS_VERSION, MEMBERSHIP_VERSION, NEWEST_VERSION
from respkv.cluster.reports import Report, ReportView
from respkv.net.schema import Message, MessageV2, decode_field
from respkv.peers.messenger import Announced, Messenger

REPORT: Final = 75
MARK_REQUEST: Final = 76
VERSIONED_MARK_REQUEST: Final = 77


class ReportMessage(MessageV2, tag=REPORT):
    """The sender's report as MessagePack."""

    report: bytes


class MarkRequest(MessageV2, tag=MARK_REQUEST):
    """Asks the receiver to mark its data directory for cluster version 2, so that older releases refuse to open it.

    This precedes an upgrade of the cluster version, which selects the peer protocol and disk formats. The receiver's
    next report confirms the mark.
    """

    version: ClassVar[int] = MEMBERSHIP_VERSION


class VersionedMarkRequest(Message, tag=VERSIONED_MARK_REQUEST):
    """Like `MarkRequest`, for a later cluster version."""

    since_version = DOCUMENTS_VERSION

    version: Annotated[int, msgspec.Meta(gt=MEMBERSHIP_VERSION, le=NEWEST_VERSION)]


class Reports:
    """The latest reports of this node and its connected peers."""

    def __init__(self, messenger: Messenger, unix_ms: Callable[[], int]) -> None:
        self._node = messenger.node
        self._messenger = messenger
        self._unix_ms = unix_ms
        self.latest: dict[str, Report] = {}
        self._own: Announced[ReportMessage] = Announced(messenger)
        self._started_ms = unix_ms()
        self._since_ms: dict[str, int] = {}

    def view(self) -> ReportView:
        versions = {peer: self._messenger.version_of(peer) for peer in self._messenger.peers}
        return ReportView(versions | {self._node: NEWEST_VERSION}, dict(self.latest))

    def since_ms(self, node: str) -> int:
        """Returns when the link to `node` last came up or went down, or else when this node started, in Unix ms."""
        return self._since_ms.get(node, self._started_ms)

    def publish(self, report: Report) -> None:
        """Sets this node's report."""
        if report != self.latest.get(self._node):
            self.latest[self._node] = report
            self._own.set(ReportMessage(0, msgspec.msgpack.encode(report)))

    def receive(self, peer: str, message: ReportMessage) -> None:
        self.latest[peer] = decode_field(message.report, Report)

    def link_changed(self, peer: str) -> None:
        """Forgets the report that arrived over the previous link to `peer`."""
        self.latest.pop(peer, None)
        self._since_ms[peer] = self._unix_ms()
