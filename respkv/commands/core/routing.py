"""What the server must know to route a command, apart from its keys, flags and fan-out strategy."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Routing:
    """A command's declaration names the true fields, as in `routing="flushes is_repeatable"`. Most have none."""

    # -- when it runs
    may_block: bool = False  # it may wait indefinitely for other clients, for replicas or for an export
    follows_writes: bool = False  # a server command that must not overtake its connection's writes
    is_never_queued: bool = False  # it runs at once inside MULTI
    runs_while_subscribed: bool = False  # a RESP2 subscriber may send it
    waits_for_gate: bool = False  # a server command that uses shards from its first step on
    inspects_replicas: bool = False  # it reads local replicas without asking their leaders
    manages_cluster: bool = False  # a CLUSTER subcommand that Redis lacks, and that runs despite `strict-standalone`

    # -- what it uses
    runs_transaction: bool = False  # it uses whatever the queued commands use
    selects_database: bool = False
    names_database: bool = False  # it may use a database other than the selected one
    derives_keys: bool = False  # an option may make it read keys that are not among its arguments
    uses_scripts: bool = False  # it runs or manages scripts or functions
    uses_indexes: bool = False  # only its shard knows which keys it accesses
    flushes: bool = False  # it deletes all keys of a database, and is logged
    changes_functions: bool = False  # it is logged too
    changes_nothing: bool = False  # it goes through the log like a write, but only reads
    advances_cursor: bool = False  # it only reads, but cannot be repeated, so its reply is never refused

    # -- with several shards
    is_cross_shard: bool = False  # a server command that takes the cross-shard route
    reads_keyspace: bool = False  # it reads the keys of all shards at one instant
    is_polled: bool = False  # a shard may run it in the background, while the client's node polls for the result
    reads_streams: bool = False  # it reads all its keys, which are streams, and waits only with BLOCK
    moves_element: bool = False  # it waits for its first key only, and pushes to its second

    # -- without keys, in the cluster view
    covers_all_shards: bool = False  # cluster clients send it to one node, and not to each master
    is_once_per_shard: bool = False  # its result is wrong if two masters apply it to the same shard
    is_repeatable: bool = False  # a write with the same effect and reply when a shard executes it again
    may_replace: bool = False  # the option REPLACE or FLUSH makes it repeatable
