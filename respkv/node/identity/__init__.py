"""Establishes which cluster and node a data directory belongs to, and that it shares its history with the peers.

Each node start has a number and a random *start token*, which the node's manifest and its peers record. A *fork* is a
pair of directories whose histories differ. A *stamp* is the file that names the cluster, node and shard that own a
shard's directory.
"""
