"""The version of respkv, and the version of Redis that it presents to clients."""

__version__ = "0.6.0"
REDIS_VERSION = "7.4.0"
"""The Redis version whose commands and options clients can rely on."""
