"""The tunables of storage, the keyspace, commands and the wire protocol."""

from __future__ import annotations

import msgspec


class DataTunables(msgspec.Struct, frozen=True, kw_only=True):
    # --- storage

    large_string_bytes: int = 1024
    """A string of at least this length is large: a partial update is written as a delta, not as a new base."""
    string_deltas_max: int = 64
    """Once a string has this many deltas, its next partial update joins them into one or rewrites the string."""
    delta_cost_bytes: int = 512
    """The cost of reading one record, expressed as the number of bytes that take as long to write."""
    delta_pieces_max: int = 4096
    """A string with more changed ranges than this is rewritten in full."""
    batch_rewritten_bytes_max: int = 1 << 30
    """The maximum bytes of patched strings that one batch rewrites in full, because the batch must fit in one file."""
    value_chunk_bytes: int = 1 << 20
    """A large value is written, and read from a Bitcask, in chunks of at most this size."""
    append_slice_bytes: int = 8 << 20
    """The bytes that one job of `Engine.append_in_slices` writes."""
    maintenance_slice_records: int = 500
    """The number of records that one slice of Bitcask's maintenance handles."""
    merge_keys_per_record: int = 8
    """The number of keydir entries that can be scanned in the time that it takes to read and skip one dead record."""
    data_file_numbers_max: int = 1 << 20
    """The number of file numbers that a Bitcask allocates before it reuses them. A location has no room for more."""

    # --- the keyspace

    page_items_max: int = 512
    page_bytes_max: int = 16 << 10
    """A page of a collection above either limit is split, unless it has only one item."""
    root_page_bytes_max: int = 32 << 10
    """The trees of a collection get another level when its root page exceeds this size."""
    entry_written_bytes_max: int = 1 << 30
    """The approximate limit for the writes of one entry, which has to fit into one data file."""
    large_string_cache_bytes: int = 128 << 20
    """The memory for the large strings that commands such as SETBIT access in parts."""
    slow_load_bytes: int = 64 << 20
    """Loading a string of this size may block the event loop for longer than the election timeout."""
    slot_scan_step_keys: int = 2048
    """The number of keys after which `SlotSet.scan` yields."""
    expiry_step_fields: int = 30_000
    """The number of hash fields that active expiry examines in one step, which takes about 10 ms."""
    pending_scanned_max: int = 128
    """A query may scan this many pending entries of a stream before it builds an in-memory index of them. Small groups
    therefore need no index."""
    orphan_scan_collections_max: int = 100_000
    """The number of removed collections whose pages one scan on disk looks for."""

    # --- replies

    reply_bytes_max: int = 513 << 20
    """The maximum size of a reply: the maximum string size, 512 MiB, plus room for the key and field names around it.
    It can be lowered as far as `reply_limit.LARGE_REPLY_BYTES`, but not raised."""
    reply_part_bytes_max: int = 16 << 20
    """A shard sends its part of a cross-shard reply unannounced if it has at most this size."""
