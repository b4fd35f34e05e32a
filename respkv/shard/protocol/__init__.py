"""The formats of a shard's log entries, internal operations and peer messages."""
