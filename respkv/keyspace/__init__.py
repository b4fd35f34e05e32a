"""The typed view of one shard's data on which commands are executed. `respkv.keyspace.db` is the entry point.

`respkv.storage` defines the terms of the storage engine, and `respkv.keyspace.collections` those of collections.
"""
