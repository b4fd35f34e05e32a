"""The cluster: the mapping from keys to hash slots, shards and nodes, and the links between nodes."""
