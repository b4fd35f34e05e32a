"""What a node's shards and its server share in order to keep serving under overload.

The *budget* is the time that one loop iteration may spend on clients. A node is *contended* for a few seconds after
work had to wait because the budget was spent. Only then does it measure and predict the *cost* of a command: the time
to execute it and to deliver its reply. A *costly* command has a cost of at least `costs.COSTLY_S`.

A *line* holds the senders that wait for a turn of a shard (`respkv.shard.pipeline.throttling.turns`) or of the event
loop (`respkv.server.limits.fairness`), or for other clients' commands (`respkv.server.limits.client_line`). While a
line is *overloaded*, the commands of its departed clients are dropped.
"""
