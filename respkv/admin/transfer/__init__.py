"""Moves data to and from other Redis-protocol servers, by RDB files and the replication stream.

An import reads from the *import source*, which is a Redis server, a Redis Cluster or a file, and writes to the *import
target*, a respkv cluster. In this package, "source" and "target" always mean these.
"""

from collections.abc import Callable

OnProgress = Callable[[int, int], None]
"""A progress callback that takes `(done, total)`."""
OnIncomplete = Callable[[str], None]
"""Receives the reason why a result may lack something. It raises ClientError, unless the operator has accepted that."""
