"""A shard's replica on one node: its data directory, maintenance, snapshots, repair and leadership transfers."""
