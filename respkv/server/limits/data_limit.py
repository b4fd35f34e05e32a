"""Decides the limit on stored keys and values.

Under a policy that evicts, `max-data-bytes auto` stands for `auto-max-data-bytes`, or else for `maxmemory`, so that a
cache is bounded as in Redis. Up to 0.9.0 there was no such *automatic limit*, and an upgrade must not evict data. A
directory from those releases is therefore *exempt* from it, until it is configured and the data fits.

An exempt node whose data does not fit says so (`DataExceedsLimit`), and the other nodes become exempt too. Otherwise a
node that was added or replaced after the upgrade would evict the data once it leads. A node of 0.9.0 cannot say so,
and counts as if it did.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

import structlog

from respkv.config import Config
from respkv.net.schema import Message
from respkv.peers.messenger import Announced, Messenger
from respkv.shard.replica.replica import Replica

log = structlog.get_logger()


class DataExceedsLimit(Message, tag=68):
    """Whether the sender is exempt from the automatic limit, and has more data than that."""

    since_protocol = 5

    exceeds: bool


class Exemption(NamedTuple):
    """Reads and writes the stored flag that makes a directory exempt."""

    is_set: Callable[[], bool] = lambda: False
    store: Callable[[bool], None] = lambda _is_exempt: None


class DataLimit:
    """The limit on the live records of this node's `replicas`."""

    def __init__(self, replicas: Sequence[Replica], messenger: Messenger, exemption: Exemption) -> None:
        self._replicas = replicas
        self._messenger = messenger
        self._exemption = exemption
        self._announced: Announced[DataExceedsLimit] = Announced(messenger)
        self._explicit_bytes = self._automatic_bytes = 0
        self._exceeds = False
        self._exceeding_peers: set[str] = set()

    def configure(self, config: Config) -> None:
        self._explicit_bytes = self._automatic_bytes = 0
        if isinstance(config.max_data_bytes, int):
            self._explicit_bytes = config.max_data_bytes
        elif config.maxmemory_policy != "noeviction":
            self._automatic_bytes = config.auto_max_data_bytes or config.maxmemory_bytes

    @property
    def limit_bytes(self) -> int:
        """The limit in force, or 0."""
        return self._explicit_bytes or (0 if self._is_exempt else self._automatic_bytes)

    @property
    def is_automatic(self) -> bool:
        return bool(self.limit_bytes) and not self._explicit_bytes

    @property
    def _is_exempt(self) -> bool:
        # While the server is created, it has no replicas and cannot read the flag.
        return not self._replicas or self._may_peer_exceed or self._exemption.is_set()

    @property
    def _may_peer_exceed(self) -> bool:
        messenger = self._messenger
        return bool(self._exceeding_peers) or not all(
            messenger.can_send(peer, DataExceedsLimit) for peer in messenger.peers
        )

    def receive(self, sender: str, message: DataExceedsLimit) -> None:
        (self._exceeding_peers.add if message.exceeds else self._exceeding_peers.discard)(sender)

    def link_down(self, peer: str) -> None:
        self._exceeding_peers.discard(peer)

    def poll(self) -> None:
        """Begins or ends the exemption."""
        if not self._is_exempt:
            return
        # The exact size is too low until it has been counted, whereas this estimate can only be too high.
        exceeds = 0 < self._automatic_bytes < sum(replica.engine.live_bytes for replica in self._replicas)
        if exceeds != self._exceeds:
            self._exceeds = exceeds
            self._announced.set(DataExceedsLimit(0, exceeds))
            if exceeds:
                reason = (
                    f"the data of an earlier release exceeds {self._automatic_bytes} bytes, so it is kept and this "
                    "cache can fill its disk; set a limit on all nodes, or 0 for none"
                )
                log.warning("unsafe_configuration", option="max-data-bytes", reason=reason)
        if self._may_peer_exceed:
            self._exemption.store(True)
        elif self._automatic_bytes and not exceeds and self._has_caught_up():
            self._exemption.store(False)

    def _has_caught_up(self) -> bool:
        groups = [replica.group for replica in self._replicas]
        return (
            bool(groups)
            and all(each.leader_id is not None and not each.is_learner for each in groups)
            and all(each.applied >= each.commit for each in groups)
        )
