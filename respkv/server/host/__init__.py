"""Information about the process, its host and its peers: memory, endpoints and replication progress."""
