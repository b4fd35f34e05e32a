"""Describes the cluster: its nodes, its shards and their slots, as the cluster map records them."""
