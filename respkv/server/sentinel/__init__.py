"""The optional `sentinel-port`: the client-facing side of the Redis Sentinel protocol. See docs/clients.md."""
