"""Where a shard's leader should be.

As a rule on the first of its replicas, which spreads the leaders over the nodes. But if nearly all commands for the
shard come through another node, each costs a message there and back: so the leader moves there, and returns when that
is over. Clients of the cluster view ask the leader wherever it is, and count for the first replica.

Only a leader sees all commands, so each begins to judge anew. Whoever has handed leadership over does not get it back
at once: it may be about to stop.
"""

from __future__ import annotations

from collections.abc import Mapping

BUSY_PER_S = 500  # a leader with fewer commands stays where it is
NEARLY_ALL = 0.75  # this share of the commands brings the leader
MOST = 0.5  # this share keeps it
LOOK_S = 1.0
LOOKS = 2  # so many in a row must agree
QUIET_S = 5.0  # after so long with few commands the leader returns
REST_S = 10.0


class Placement:
    """Judges for one replica while it leads. `home` is the node on which the leader should be.

    `replicas` are node ids, the preferred leader's first. Times are in seconds of any one clock.
    """

    def __init__(self, replicas: tuple[str, ...]) -> None:
        self.home = replicas[0]
        self._replicas = replicas
        self._followed = False  # `home` was chosen for its clients
        self._next = self.home
        self._agreed = 0
        self._looked_at = self._busy_at = 0.0
        self._rest_until: dict[str, float] = {}

    def begin(self, node: str, giver: str | None, now: float) -> None:
        """The replica, on `node`, leads from now on. `giver` has handed leadership over, if anybody has."""
        self.home = node
        self._followed = False
        self._agreed = 0
        self._looked_at = self._busy_at = now
        self._rest_until = {} if giver is None else {giver: now + REST_S}

    def is_due(self, now: float) -> bool:
        """Whether it is time to look again."""
        return now - self._looked_at >= LOOK_S

    def look(self, asked: Mapping[str, int], now: float) -> None:
        """`asked` tells how many commands came by way of each node since the last look."""
        elapsed_s, self._looked_at = now - self._looked_at, now
        total = sum(asked.values())
        if total < BUSY_PER_S * elapsed_s or total == 0:
            self._agreed = 0
            if now - self._busy_at >= QUIET_S:
                self.settle()
            return
        self._busy_at = now
        busiest = max(asked, key=asked.__getitem__)
        follows = asked[busiest] >= NEARLY_ALL * total and busiest in self._replicas
        if not follows and self._followed and asked.get(self.home, 0) >= MOST * total:
            self._agreed = 0
            return
        wanted = busiest if follows else self._replicas[0]
        if wanted != self._next:
            self._next, self._agreed = wanted, 0
        self._agreed += 1
        if self._agreed >= LOOKS:
            self.home, self._followed = wanted, follows

    def settle(self) -> None:
        """The leader belongs on the preferred replica."""
        self.home, self._followed, self._agreed = self._replicas[0], False, 0

    def rests(self, now: float) -> bool:
        """Whether `home` is not to be handed leadership for a while."""
        return now < self._rest_until.get(self.home, now)

    def tried(self, now: float) -> None:
        """`home` is being handed leadership; if that fails it has a rest."""
        self._rest_until[self.home] = now + REST_S
