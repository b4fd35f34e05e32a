"""Messages pushed to clients: pub/sub, keyspace notifications, cache invalidations and MONITOR output."""
