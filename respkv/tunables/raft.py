"""The tunables of Raft and the journal."""

from __future__ import annotations

from mmap import PAGESIZE

from respkv.tunables.data import DataTunables


class RaftTunables(DataTunables, frozen=True, kw_only=True):
    log_chunk_bytes: int = 1 << 20
    """A larger command is split into Raft entries of at most this size (`respkv.raft.chunking`)."""
    replication_window_bytes: int = 8 << 20
    """The limit on entries in flight to one follower."""
    replication_message_bytes: int = 1 << 20
    """The size at which a message to a follower takes no further entry."""
    journal_page_bytes: int = PAGESIZE
    """Each write to the journal is padded with zeros to the end of a page of this size."""
    journal_idle_segment_bytes: int = 4 << 20
    """The size of an idle journal's only segment."""
    first_election_s: float | None = None
    """If set, a new shard's preferred leader campaigns at once and at this interval, not after an election timeout."""
