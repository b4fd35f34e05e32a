"""Information about the process, its machine and its peers: memory, endpoints and replication progress."""
