"""Client connections: the transport, the order of replies, flow control and the registry of clients.

A *pipeline batch* is a sequence of one client's commands whose replies are written together. A connection's *reply
queue* holds those whose replies have not been written yet, oldest first. To *flush the reply queue* is to write the
complete ones at its head.

A *departed* client has lost its socket, but stays registered until its backlog has run.

A client is on the *slow path* while it has a reason, such as an open MULTI or CLIENT PAUSE, for all its commands to
take the general route (`respkv.server.dispatch`).
"""
