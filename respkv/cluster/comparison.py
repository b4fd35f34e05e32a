"""The state of replica comparisons, as nodes exchange it and as CLUSTER VERIFY STATUS returns it.

A comparison checks that a shard's replicas have equal checksums, one range of buckets at a time.
"""

from __future__ import annotations

from msgspec import Struct

from respkv.net.schema import Count


class Mismatch(Struct, frozen=True):
    """A difference between the replicas of a shard.

    Attributes:
        suspects: the replicas that differ from the majority or, without `has_majority`, all that were compared.
        buckets: the start and end of a range of buckets that differs.
    """

    suspects: tuple[str, ...]
    has_majority: bool
    buckets: tuple[Count, Count]

    def merged(self, earlier: Mismatch | None) -> Mismatch:
        """Returns a mismatch that also includes the suspects of `earlier`."""
        if earlier is None:
            return self
        suspects = tuple(sorted({*self.suspects, *earlier.suspects}))
        return Mismatch(suspects, self.has_majority and earlier.has_majority, self.buckets)

    def describe(self) -> str:
        names = ", ".join(self.suspects)
        if not self.has_majority:
            return f"no majority agrees among {names}"
        return f"{names} {'differs' if len(self.suspects) == 1 else 'differ'} from the majority"


class Comparison(Struct, frozen=True):
    """One pass over all buckets of a shard.

    Attributes:
        request: the id of the CLUSTER VERIFY START request that started it; 0 for a background comparison.
        replicas: the Raft voters, and any non-voter that is being verified, that have taken part in every range so far.
        skipped: the others, each with the reason.
        keys, keys_total: the stored keys compared so far, and their total at the start. Both include internal keys.
        finished_ms: Unix time; 0 while it runs.
        keys_read: the keys of the current range that the leader has read so far.
    """

    request: Count
    replicas: tuple[str, ...]
    keys_total: Count
    skipped: dict[str, str] = {}
    next_bucket: Count = 0
    keys: Count = 0
    mismatch: Mismatch | None = None
    finished_ms: Count = 0
    keys_read: Count = 0


class ComparisonReport(Struct, frozen=True):
    """What is known about the comparisons of a shard. Its leader writes it.

    Of two reports, the newer has the higher `(term, sequence)`: the leader's Raft term, and a counter of its updates.

    Attributes:
        mismatch: the difference that is known to exist. It stays until all suspects that still vote are compared again.
        compared_ms: the Unix time at which the last comparison that skipped no replica finished; 0 if there was none.
    """

    term: Count = 0
    sequence: Count = 0
    running: Comparison | None = None
    last: Comparison | None = None
    mismatch: Mismatch | None = None
    compared_ms: Count = 0


class ComparisonStatus(Struct, frozen=True):
    """A shard's `ComparisonReport`, and the state of this node's latest CLUSTER VERIFY START.

    Attributes:
        is_pending: the requested comparison has not finished yet.
        problem: why it could not be carried out; empty otherwise.
        lost_keys: describes the first few keys that no voter can read, if this node has a replica.
    """

    shard: int
    is_pending: bool
    problem: str
    report: ComparisonReport
    lost_keys: list[str] = []
