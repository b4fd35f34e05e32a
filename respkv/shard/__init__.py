"""Combines a Raft group and a keyspace into a shard.

The leader executes commands and replicates the resulting writes, which every replica applies. From the top layer down:
`replica` manages a replica's files and lifecycle, `handle` is the interface for the server, `pipeline` moves commands
to the leader and into the log, `state` is the state machine, and `protocol` has the formats.
"""
