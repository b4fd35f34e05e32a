"""This node's copy of its peers' subscriber counts, which `respkv.server.events.pubsub` keeps current."""

from __future__ import annotations

from collections.abc import Callable
from itertools import chain

from respkv.commands.core.glob import Matcher, matcher
from respkv.server.session.subscriptions import CHANNEL, PATTERN, SHARD_CHANNEL

Counts = tuple[dict[bytes, int], ...]
"""For each kind of subscription, the number of subscribers by name."""


class PeerSubscribers:
    """Answers the queries of `Channels` for the clients of all connected peers."""

    def __init__(self) -> None:
        self._by_peer: dict[str, Counts] = {}
        self._matchers: dict[bytes, Matcher] = {}
        self._uncompiled: set[bytes] = set()  # compiling is slow, and only a script that publishes needs it

    @property
    def peers(self) -> list[str]:
        """The peers that have any subscriber."""
        return list(self._by_peer)

    def update(self, peer: str, changes: Counts) -> None:
        counts = self._by_peer.setdefault(peer, ({}, {}, {}))
        for known, changed in zip(counts, changes, strict=True):
            for name, count in changed.items():
                if count:
                    known[name] = count
                else:
                    known.pop(name, None)
        if not any(counts):
            del self._by_peer[peer]
        self._update_patterns(changes)

    def forget(self, peer: str) -> None:
        if peer in self._by_peer:
            self._update_patterns(self._by_peer.pop(peer))

    def _update_patterns(self, changes: Counts) -> None:
        for pattern in changes[PATTERN]:
            if not self.listeners(PATTERN, pattern):
                self._matchers.pop(pattern, None)
                self._uncompiled.discard(pattern)
            elif pattern not in self._matchers:
                self._uncompiled.add(pattern)

    def active(self, kind: int, pattern: bytes | None) -> set[bytes]:
        names = chain.from_iterable(counts[kind] for counts in self._by_peer.values())
        return set(names if pattern is None else filter(matcher(pattern), names))

    def listeners(self, kind: int, name: bytes) -> int:
        return sum(counts[kind].get(name, 0) for counts in self._by_peer.values())

    def audience(self, channel: bytes, check: Callable[[], None], *, sharded: bool) -> int:
        """`check` may suspend the calling script, during which the counts can change."""
        if not self._by_peer:
            return 0
        if sharded:
            return self.listeners(SHARD_CHANNEL, channel)
        while self._uncompiled:
            pattern = self._uncompiled.pop()
            self._matchers[pattern] = matcher(pattern)
            check()
        patterns = [pattern for pattern, matches in self._matchers.items() if matches(channel)]
        return self.listeners(CHANNEL, channel) + sum(self.listeners(PATTERN, pattern) for pattern in patterns)
