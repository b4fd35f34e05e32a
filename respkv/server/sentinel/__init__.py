"""The optional `sentinel-port`: the client-facing side of the Redis Sentinel protocol. See docs/clients.md.

A node is *available* while it is a member of the cluster and is ready, which requires contact with every shard's leader
(`respkv.server.metrics.readiness`). The *master* is the available node that Sentinel clients are sent to.
"""
