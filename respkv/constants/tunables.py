"""The internal timeouts and size limits that tests change. Operators use the options in `respkv.config` instead.

A node receives one `Tunables` and passes it to its components. A limit that no test changes stays a constant in the
module that uses it.
"""

from __future__ import annotations

import os
from math import ceil
from mmap import PAGESIZE
from typing import Final

import msgspec

TUNABLES_VARIABLE: Final = "RESPKVTEST_TUNABLES"
_SHARE_BYTES_MIN: Final = 384 << 20  # so that ordinary values still fit on a small node with many replicas
POP_STOP_S: Final = 15.0
"""How long a stopping node waits beyond `node_stop_s` for pops in flight."""
STOP_GRACE_S: Final = 30.0
"""The time that every supervisor gives a stopping node. It covers both waits, and the closing of the files."""


class Tunables(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """The defaults are the shipped values."""

    # --- storage

    large_string_bytes: int = 1024
    """A string of at least this length is large: a partial update is written as a delta, not as a new base."""
    string_deltas_max: int = 64
    """A string's deltas are joined at this count, or later if it is very large (`respkv.storage.patch`)."""
    delta_cost_bytes: int = 512
    """The cost of reading one record, expressed as the number of bytes that take as long to write."""
    delta_pieces_max: int = 4096
    """A string with more changed ranges than this is rewritten in full, unless it is very large."""
    batch_rewritten_bytes_max: int = 1 << 30
    """The maximum bytes of patched strings that one batch rewrites in full, because the batch must fit in one file."""
    value_chunk_bytes: int = 1 << 20
    """A large value is written, and read from a Bitcask, in chunks of at most this size."""
    append_slice_bytes: int = 8 << 20
    """The bytes that one job of `Writer.append_in_slices` writes."""
    block_cache_bytes_min: int = 32 << 20
    """The size of RocksDB's block cache, without its share of the read cache."""
    maintenance_slice_records: int = 500
    """The number of records that one slice of Bitcask's maintenance handles."""
    merge_keys_per_record: int = 8
    """The number of keydir entries that can be scanned in the time that it takes to read and skip one dead record."""
    data_file_numbers_max: int = 1 << 20
    """The number of file numbers that a Bitcask allocates before it reuses them. A location has no room for more."""
    keydir_dict_keys_max: int = 4096
    """A table of the keydir is packed above this size, which is at most `SCAN_KEYS_MAX`."""
    keydir_unpacked_keys_max: int = 1_000_000
    keydir_small_table_keys: int = 16
    """A keydir with more keys than the first limit packs every table that has more keys than the second. The
    replicas of a node share the first."""
    keydir_packed_leaf_keys_max: int = 2048
    """A packed leaf is split above this size. A lookup reads two bytes for each key of the leaf."""
    keydir_chunk_records: int = 1 << 18
    """The number of records that the loading of a keydir sorts at once. A log with fewer is loaded without numpy."""
    deadline_block_buckets: int = 128
    """The number of Bitcask's buckets that share a lower bound on their earliest deadline."""
    deadline_small_leaf_keys: int = 64
    """A bucket with at most this many deadlines is examined in full, and does not remember its earliest keys."""
    deadline_front_keys_max: int = 512
    """The maximum number of earliest keys that a larger leaf remembers."""
    deadline_search_work: int = 50_000
    """The work of one search for due keys, in deadlines examined."""

    # --- the keyspace

    page_items_max: int = 512
    page_bytes_max: int = 16 << 10
    """A page of a collection above either limit is split, unless it has only one item."""
    root_page_bytes_max: int = 32 << 10
    """The trees of a collection get another level when its root page exceeds this size."""
    entry_written_bytes_max: int = 1 << 30
    """The approximate limit for the writes of one entry, which has to fit into one data file. Only a leader applies
    it, so replicas may have different limits."""
    slow_load_bytes: int = 64 << 20
    """Loading a string of this size may block the event loop for longer than the election timeout."""
    slot_scan_step_keys: int = 1024
    """The number of keys after which `SlotSet.scan` yields. It yields sooner if the keys are on disk."""
    expiry_step_fields: int = 30_000
    """The number of hash fields that active expiry examines in one step, which takes about 10 ms."""
    pending_scanned_max: int = 128
    """A query may scan this many pending entries of a stream before it builds an in-memory index of them. Small groups
    therefore need no index."""
    orphan_scan_collections_max: int = 100_000
    """The number of dropped collections whose pages a scan for orphans looks for at once."""
    lua_memory_bytes: int = 256 << 20
    """The limit on the memory of a shard's scripts, and on that of its functions."""

    # --- search indexes

    index_step_keys: int = 500
    """The keys that an index takes in one step of its background work, unless its time slice ends first."""
    index_pending_keys_max: int = 2000
    """Indexed writes wait while more keys are pending. A query finishes a build that has at most this many left."""
    index_pending_bytes_max: int = 2 << 20
    """Indexed writes also wait while the pending keys of an index are larger than this."""
    index_save_bytes_min: int = 256 << 10
    """An index that uses less memory is not saved, because its build is quick."""
    index_save_every_s: float = 10.0
    """The shortest time between two saves of an index."""
    index_deleted_keys_max: int = 100_000
    """The most documents that FT.DROPINDEX DD deletes on one shard. They are deleted in one entry."""
    search_surplus_max: int = 1000
    """The most contenders that a shard returns for FT.SEARCH beyond the end of the page."""
    search_results_max: int = 1_000_000
    """The last position that a page may reach. LIMIT may ask for more as long as fewer documents match."""
    search_result_bytes_max: int = 64 << 20
    """This and `search_results_max` apply to each shard. The merge of several shards uses the shipped values."""
    cursors_bytes_max: int = 256 << 20
    """The memory for all cursors of FT.AGGREGATE on a node."""

    # --- replies

    reply_bytes_max: int = 513 << 20
    """The maximum size of a reply: the maximum string size, 512 MiB, plus room for the key and field names around it.
    It can be lowered as far as `reply_limit.LARGE_REPLY_BYTES`, but not raised."""
    reply_part_bytes_max: int = 16 << 20
    """A shard sends its part of a cross-shard reply unannounced if it has at most this size."""

    # --- Raft and the journal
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
    halted_snapshot_after_s: float = 10.0
    """How long a halted follower waits for disk space before it asks for a snapshot, and between such requests."""
    first_election_s: float | None = None
    """If set, a new shard's preferred leader campaigns at once and at this interval, not after an election timeout."""

    # --- shards
    large_value_bytes: int = 1 << 20
    """A value of this size is never copied as a whole (`respkv.shard.protocol.large_values`)."""
    write_history_bytes_max: int = 4 << 20
    """The size of a replica's write history, which takes 8 bytes per written key and 16 per entry."""
    entry_replies_bytes_max: int = 16 << 20
    """The maximum size of a reply in the log. A forwarded pop with a larger one is refused."""
    entry_reads_bytes_max: int = 64 << 10
    """If the replies to a forwarded batch are larger, those that can be read again are left out of its log entry."""
    slow_run_s: float = 0.05
    """After this long, a run leaves its remaining commands to the next entry if possible. Raft heartbeats are then sent
    before those commands execute."""
    slow_arguments: int = 25_000
    """A command or transaction with this many arguments may block the event loop noticeably."""
    slow_request_bytes: int = 32 << 20
    """Copying a request, peer message or log entry of this size blocks the event loop noticeably."""
    slow_entry_records: int = 50_000
    """Applying an entry with this many records blocks the event loop noticeably."""
    slow_response_bytes: int = 6 << 20
    """Encoding or decoding a response of this size to a forwarded request blocks the event loop noticeably, if it
    consists of short elements."""

    data_sync_every_s: float = 10.0
    data_sync_every_bytes: int = 8 << 20
    """Kept small so that each sync is short: clients wait for journal syncs, which go to the same disk."""
    members_connected_s: float = 10.0
    """An entry counts as stored by all members once they have all stayed connected for this long after it was
    replicated. A follower does not know the other members' match indexes, so it can only estimate this. The delay also
    allows for members that do not sync every write and may lose recent entries."""
    spool_data_multiple: float = 1.0
    """The log spool keeps at most this multiple of the shard's size for a member, unless it follows a snapshot."""
    snapshot_verified_for_s: float = 5.0
    """How long after their verification the data files may be sent as a snapshot."""
    snapshot_catch_up_s: float = 30.0
    """How long after a snapshot transfer the follower is presumed to have that data, before it has said so."""

    placement_busy_per_s: float = 500
    """Below this command rate, leadership does not follow clients."""
    placement_sample_every_s: float = 1.0
    placement_lasting_s: float = 30.0
    """Leadership follows clients whose load has lasted this long, and returns this long after its end."""
    placement_backoff_s: float = 10.0
    """Leadership does not move to a node for this long after a transfer to or from it."""
    placement_tenure_min_s: float = 3.0
    """A leader keeps its role for at least this long."""

    cross_shard_copy_bytes_max: int = 64 << 20
    """The limit on the values that one command may copy from other shards."""

    migration_part_rows: int = 512
    """Clients wait while a part is read or written, but each part costs every replica a sync."""
    migration_large_key_bytes: int = 1 << 20
    """A larger key gets a part of its own or, if it is a string, one part per chunk."""
    migration_slow_part_bytes: int = 16 << 20
    """Reading or writing a part of this size may block the event loop for longer than a heartbeat."""
    migration_probed_pages_max: int = 1024
    """Page numbers up to this one are looked up one by one. Collections with higher ones need a scan of all pages."""
    migration_delete_keys: int = 512
    """A request that drops or purges keys deletes about this many."""

    # --- the server and the node
    wait_for_members_s: float = 2.5
    """How long a single node without data waits to be dialed (`respkv.node.standalone`): two redials of a member."""
    no_majority_log_after_s: float = 15.0
    """The time without a majority before `no_majority` is first logged. It is longer than an ordinary restart."""
    journal_idle_after_s: float = 15.0
    journal_idle_bytes: int = 256 << 10
    """A journal is idle if at most this was written in `journal_idle_after_s`, so occasional writes do not count."""
    masters_settle_s: float = 90.0
    """How long a cluster client is given to reload its slot map after the masters have changed. Lettuce's periodic
    refresh and StackExchange.Redis do so once a minute by default."""
    reply_memory_bytes: int = 1 << 30
    """The limit on the undelivered replies of all clients together, unless `maxmemory-clients` is higher."""
    input_memory_bytes: int = 1 << 30
    """The same for the input that is read ahead for paused clients. Both are lower on a node with little memory."""
    peer_response_timeout_s: float = 0.5
    """After this time, PUBLISH and PUBSUB omit the subscribers of a peer that has not responded."""
    follow_up_timeout_s: float = 2.0
    """The longest that a reply waits for another shard to load a script, or to send the invalidations of a write,
    or for a former leader to send a script's messages."""
    tracking_ready_timeout_s: float = 0.5
    """After this time, CLIENT TRACKING replies without having heard from every leader. A full invalidation follows."""
    tracking_silence_s: float = 1.5
    """Tracking clients get a full invalidation when a shard's leader has sent nothing for this long."""
    acks_timeout_s: float = 0.5
    """After this time, WAIT counts no followers for a leader that has not responded, and asks again."""
    export_stall_s: float = 60.0
    """An export for SYNC fails if its client stops reading for this long, as with Redis's `repl-timeout`."""
    handover_first_limit_s: float = 0.25
    """How long the gates may stay closed before a handover starts. Each retry doubles it, up to the cluster timeout."""

    # --- peer links
    link_lookup_s: float = 2.0
    """The time for the lookup of a host name that has never resolved. The peer may have another address to try."""
    link_handshake_s: float = 5.0
    """The time for each of the TCP, TLS and authentication handshakes."""
    link_ping_interval_s: float = 1.0
    link_dead_after_s: float = 4.0
    """A link is closed if the peer sends or reads nothing for this long."""
    link_leave_s: float = 0.5
    """How long a node that shuts down waits for its peers' remaining messages."""
    dial_head_start_s: float = 0.25
    """How long the node with the higher id waits for the other to dial."""
    peer_port_retry_s: float = 5.0
    """The time between attempts to open the peer listener of a running node."""

    # --- the cluster
    clock_jump_accepted_after_s: float = 30.0
    """How long a jump of the wall clock must persist before the time of day follows it."""
    migration_slots_max: int = 1024
    """The slots that the planners put into one migration. A cluster map with more than the default is invalid."""
    node_stop_s: float = 5.0
    """How long a stopping node waits for its transfers, peers and clients. It waits longer only for pops."""

    # --- the command line, `respkv.Server` and the pytest fixtures
    change_query_timeout_s: float = 5.0
    """The time to wait for the status or the plan of a membership change."""
    change_blocked_s: float = 15.0
    """How long to wait for a blocked change; longer than an election or a node's restart."""
    supervisor_stop_s: float = STOP_GRACE_S
    """`respkv cluster` kills the nodes that have not stopped by then."""
    import_batch_commands: int = 1000
    import_retry_s: float = 1.0
    """The pause before an import or a comparison reconnects or retries. It is long enough for the commands that a
    failed node forwarded to finish."""
    import_give_up_s: float = 60.0
    """How long an import or a comparison waits for a server that is unreachable, busy or without a leader."""
    import_atomic_string_bytes_max: int = 32 << 20
    """A larger string is imported with a plain SET, which is chunked. A SET with options would block its shard."""
    start_progress_s: float = 10.0
    """The interval at which a starting node logs its progress."""
    embedded_start_timeout_s: float = 600.0
    """It starts again whenever the node reports that it is still loading its data."""
    embedded_stop_timeout_s: float = STOP_GRACE_S
    fixture_cleanup_timeout_s: float = 30.0
    """`respkv_client` restarts a server that takes longer to reset."""

    def __post_init__(self) -> None:
        if not 64 << 10 <= self.reply_bytes_max <= 513 << 20:
            raise ValueError("reply_bytes_max must be between 64 KiB and 513 MiB")

    def within(self, memory_bytes: int, replicas: int = 1) -> Tunables:
        """Returns these tunables with the limits that a node with `memory_bytes` and `replicas` can afford.

        Committing an entry takes a little over three times its size, and its last command may add half of the limit.
        All replicas may do that at once.
        """
        share_bytes = max(memory_bytes // max(replicas, 1), min(memory_bytes, _SHARE_BYTES_MIN))
        quarter_bytes = share_bytes // 4
        return msgspec.structs.replace(
            self,
            entry_written_bytes_max=min(self.entry_written_bytes_max, ceil(share_bytes / 6)),
            batch_rewritten_bytes_max=min(self.batch_rewritten_bytes_max, quarter_bytes),
            lua_memory_bytes=min(self.lua_memory_bytes, quarter_bytes),
            cursors_bytes_max=min(self.cursors_bytes_max, memory_bytes // 4),
        )

    @classmethod
    def from_environment(cls) -> Tunables:
        """Returns the tunables of this process. A test that starts it may set `TUNABLES_VARIABLE` to a JSON object."""
        return msgspec.json.decode(os.environ.get(TUNABLES_VARIABLE) or "{}", type=cls)


DEFAULT_TUNABLES: Final = Tunables()
