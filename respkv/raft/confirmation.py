"""How a leader learns, without relying on a clock, that it still led when it read (ReadIndex: Ongaro's thesis, 6.4).

The send times of a leader's messages increase strictly, even while its clock stands still. A read's *ticket* is the
last send time so far. A follower that acknowledges a later one in the leader's term had not voted for a successor when
the ticket was taken. So once a majority has done that, no other leader can have committed an entry before the read.

A *probe* asks for such an acknowledgement. It has no entries, so its response waits for no disk sync. It goes only to
as many followers as a majority needs, those that responded last. If one of them is late, the next probe or tick asks
all.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from respkv.raft.lease import Lease
from respkv.raft.pysyncobj_adapter import PySyncObjAdapter
from respkv.raft.replication import Replicator
from respkv.raft.timing import NEVER

LATE_S: Final = 0.002  # a probe is late after twice the average round trip, plus this


class Confirmation:
    """Sends a leader's probes. `asked` is the send time of the last one.

    The argument `confirmed` of its methods is the latest send time that a majority has acknowledged.
    """

    def __init__(self, core: PySyncObjAdapter, replicator: Replicator, lease: Lease) -> None:
        self.asked = NEVER
        self._core = core
        self._replicator = replicator
        self._lease = lease
        self._probes: deque[tuple[float, float]] = deque()  # the send time of each, and when it is late

    def start_over(self) -> None:
        """Forgets all probes after leadership was gained or lost."""
        self.asked = NEVER
        self._probes.clear()

    def ask(self, confirmed: float) -> None:
        """Sends a probe."""
        core, replicator = self._core, self._replicator
        names = sorted(filter(core.is_connected, core.other_voters), key=self._slowness)
        if self._take_late(confirmed) or not names:
            replicator.probe(names)
        else:
            del names[(len(core.other_voters) + 1) // 2 :]
            replicator.probe(names)
            late_at = replicator.stamp + 2 * replicator.round_trip_s(names[-1]) + LATE_S
            self._probes.append((replicator.stamp, late_at))
        self.asked = replicator.stamp

    def tick(self, confirmed: float) -> None:
        if self._take_late(confirmed):
            self._replicator.probe(filter(self._core.is_connected, self._core.other_voters))

    def _slowness(self, name: str) -> tuple[float, float]:
        return -self._lease.acknowledged(name), self._replicator.shortest_round_trip_s(name)

    def _take_late(self, confirmed: float) -> bool:
        """Returns whether a probe is late. If so, all are forgotten, and the caller must ask every voter."""
        probes = self._probes
        while probes and probes[0][0] <= confirmed:
            probes.popleft()
        if is_late := bool(probes) and probes[0][1] < self._core.now():
            probes.clear()
        return is_late

    def is_given_by(self, name: str, term: int) -> bool:
        """Whether a request confirms this leader for the reads in it. Node `name` has sent it in its own term `term`.

        The request was sent after those reads began, so it proves as much as that node's acknowledgement of a probe.
        That is enough if the two nodes are a majority.
        """
        core = self._core
        return term == core.term and core.is_voter and len(core.other_voters) <= 2 and name in core.other_voters
