"""Client connections: the transport, the order of replies, flow control and the registry of clients."""
