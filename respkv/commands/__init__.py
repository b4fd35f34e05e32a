"""The Redis commands that operate on one shard's data, and the table that describes every command of the server.

Importing this package registers the commands that read or write keys. The server's modules register their own.

By convention, `args` is a command's name followed by its arguments, and `spec` is its entry in the command table. In
the helpers that several data types share, `kind` is the class that implements the type.

Expiry times are in ms of shard time, `db.now_ms`. It never goes backwards, so it can be ahead of Unix time, by
`db.ahead_ms`. A time in an argument counts units of `unit_ms` (1000 or 1) from `base_ms`, which is `db.ttl_base_ms` for
a TTL, and `db.ahead_ms` for a Unix time.
"""

from respkv.commands import blocking, bloom_filters, documents, functions, hyperloglogs, scripts
from respkv.commands.containers import field_expiry, hashes, lists, sets
from respkv.commands.keys import introspect, keys, sort, transfer
from respkv.commands.search import definitions, introspection, queries
from respkv.commands.streams import stream_claims, stream_deletes, stream_groups, stream_info, streams
from respkv.commands.strings import bitfield, bits, conditional, increx, ranges, strings
from respkv.commands.zsets import geo, sorted_ranges, sorted_sets, sorted_unions

__all__ = [
    "bitfield",
    "bits",
    "blocking",
    "bloom_filters",
    "conditional",
    "definitions",
    "documents",
    "field_expiry",
    "functions",
    "geo",
    "hashes",
    "hyperloglogs",
    "increx",
    "introspect",
    "introspection",
    "keys",
    "lists",
    "queries",
    "ranges",
    "scripts",
    "sets",
    "sort",
    "sorted_ranges",
    "sorted_sets",
    "sorted_unions",
    "stream_claims",
    "stream_deletes",
    "stream_groups",
    "stream_info",
    "streams",
    "strings",
    "transfer",
]
