"""The lifecycle of a shard replica: opening, repair, snapshots, maintenance and leader placement."""
