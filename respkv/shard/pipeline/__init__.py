"""The path of a command through a shard: batching, forwarding, proposing, applying and reading."""
