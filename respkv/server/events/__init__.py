"""Messages pushed to clients: pub/sub, keyspace notifications, cache invalidations and MONITOR output.

The *effects* of a write are its invalidations and keyspace events.
"""
