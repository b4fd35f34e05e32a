"""The path of a command through a shard: batching, forwarding, proposing, applying and reading.

A `Caller` receives replies, and matches each to its command by a number, the *reply token*. A node collects the writes
of its callers in the *open batch*, which it then queues, and proposes or forwards as a unit. Each folder has one job,
and imports only those below it:

- `forwarding` carries batches and reads to the leader.
- `leading` executes and proposes them there, and `jobs` submits the node's own requests.
- `reading`, `blocking` and `throttling` keep what must wait: reads, blocked clients and costly work.
- `batching` collects writes, and has the states that a batch passes through.

Beside the folders, `applier` applies committed entries, `traffic` counts commands, and `hooks` has the server's
callbacks. Every folder may use `callers` and `leader_hint`.
"""
