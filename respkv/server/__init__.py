"""The client-facing half of a node: connections, command dispatch and the commands about the server itself.

`server.Server` builds the components. `docs/internals/architecture.md` describes the folders and the order in which
they may import each other.
"""
