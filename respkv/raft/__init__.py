"""Raft on the PySyncObj library, with respkv's own event loop, write-ahead log and transport.

Start at `respkv.raft.group`, which is one replica of a shard's Raft group.
"""
