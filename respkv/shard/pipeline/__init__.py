"""The path of a command through a shard: batching, forwarding, proposing, applying and reading.

A `Caller` receives replies, and matches each to its command by a number, the *reply token*. A node collects the writes
of its callers in the *open batch*, which it then queues, and proposes or forwards as a unit. `inflight` has the states
that a batch passes through.
"""
