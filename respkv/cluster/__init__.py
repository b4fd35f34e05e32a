"""The cluster: the mapping from keys to slots, shards and nodes, and the links between nodes."""
