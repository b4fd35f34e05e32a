"""Decides on which node a shard's leader should be.

By default that is the shard's first replica, its preferred leader, which spreads leaders over the nodes. If nearly all
commands for the shard arrive through another node, each costs a network round trip, so leadership moves there and
returns when that load ends. Cluster-aware clients connect to the leader wherever it is; their commands count for the
first replica.

Only the leader sees all commands, so each new leader starts without history. A node that has just transferred
leadership does not get it back immediately, because it may be about to stop. A transfer *bounces* if its target soon
hands leadership back. The cause may be unknown here, such as a link that keeps failing or a node of an earlier release,
so each consecutive bounce doubles the backoff.
"""

from __future__ import annotations

from collections.abc import Mapping

from respkv.tunables import Tunables

MOVE_SHARE = 0.75  # the share of commands that attracts leadership to a node
STAY_SHARE = 0.5  # the share that keeps it there
AGREEING_SAMPLES = 2  # consecutive samples that must agree
BOUNCE_BACKOFFS = 3  # a transfer has bounced if leadership is back within this many times `placement_backoff_s`
BACKOFF_DOUBLINGS_MAX = 5


class Placement:
    """The placement decision of one replica while it leads. `target` is the node that should lead.

    `replicas` are node ids, with the preferred leader first. Times are in seconds of any one clock.
    """

    def __init__(self, replicas: tuple[str, ...], tunables: Tunables) -> None:
        self.target = replicas[0]
        self._tunables = tunables
        self._replicas = replicas
        self._followed = False  # `target` was chosen for its clients
        self._next = self.target
        self._agreed = 0
        self._sampled_at = self._busy_at = 0.0
        self._backoff_until: dict[str, float] = {}
        self._last_transfer: tuple[str, float] | None = None  # its target and time
        self._bounces = 0  # consecutive ones

    def follow(self, replicas: tuple[str, ...]) -> None:
        """Sets the shard's replicas after a membership change. They may include nodes that are not voters yet, to
        which the caller must not transfer leadership."""
        self._replicas = replicas
        if self.target not in replicas:
            self.reset_target()

    def begin(self, node: str, transferred_by: str | None, now: float) -> None:
        """Resets the state when this replica, on `node`, becomes leader. `transferred_by` is the node that transferred
        leadership to it, if any."""
        self.target = node
        self._followed = False
        self._agreed = 0
        self._sampled_at = self._busy_at = now
        self._backoff_until = {}
        self._bounces = min(self._bounces + 1, BACKOFF_DOUBLINGS_MAX) if self._has_bounced(transferred_by, now) else 0
        self.forget_transfer()
        if transferred_by is not None:
            self._backoff_until[transferred_by] = now + self._tunables.placement_backoff_s * 2**self._bounces

    def _has_bounced(self, transferred_by: str | None, now: float) -> bool:
        if self._last_transfer is None:
            return False
        target, at = self._last_transfer
        return target == transferred_by and now - at < BOUNCE_BACKOFFS * self._tunables.placement_backoff_s

    def is_due(self, now: float) -> bool:
        """Whether it is time to call `sample` with the next command counts."""
        return now - self._sampled_at >= self._tunables.placement_sample_every_s

    def sample(self, counts: Mapping[str, int], now: float) -> None:
        """Updates `target` from `counts`: how many commands arrived through each node since the previous sample."""
        elapsed_s, self._sampled_at = now - self._sampled_at, now
        total = sum(counts.values())
        if total < self._tunables.placement_busy_per_s * elapsed_s or total == 0:
            self._agreed = 0
            if now - self._busy_at >= self._tunables.placement_quiet_s:
                self.reset_target()
            return
        self._busy_at = now
        busiest = max(counts, key=counts.__getitem__)
        follows = counts[busiest] >= MOVE_SHARE * total and busiest in self._replicas
        if not follows and self._followed and counts.get(self.target, 0) >= STAY_SHARE * total:
            self._agreed = 0
            return
        wanted = busiest if follows else self._replicas[0]
        if wanted != self._next:
            self._next, self._agreed = wanted, 0
        self._agreed += 1
        if self._agreed >= AGREEING_SAMPLES:
            self.target, self._followed = wanted, follows

    def reset_target(self) -> None:
        """Makes the preferred replica the target again."""
        self.target, self._followed, self._agreed = self._replicas[0], False, 0

    def is_backing_off(self, now: float) -> bool:
        """Whether leadership must not move to `target` yet, after a recent transfer to or from it."""
        return now < self._backoff_until.get(self.target, now)

    def note_transfer(self, now: float) -> None:
        """Records a leadership transfer to `target`, so that a failed one is not retried for `placement_backoff_s`."""
        self._backoff_until[self.target] = now + self._tunables.placement_backoff_s
        self._last_transfer = self.target, now

    def forget_transfer(self) -> None:
        """Keeps the last transfer from counting as a bounce."""
        self._last_transfer = None
