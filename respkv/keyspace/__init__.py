"""The typed view of one shard's data on which commands are executed. `respkv.keyspace.db` is the entry point."""
