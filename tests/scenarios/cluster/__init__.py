"""What involves several shards or the whole node: cross-shard rounds, cluster changes and the event loop."""
