"""Raft on PySyncObj, with respkv's own event loop, write-ahead log and transport. Start at `respkv.raft.group`."""
