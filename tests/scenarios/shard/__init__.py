"""One shard's command pipeline: writes, reads, forwarding, deadlines and outcomes."""
