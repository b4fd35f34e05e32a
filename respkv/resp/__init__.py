"""Parsing and encoding of RESP, the Redis serialization protocol. This package performs no I/O."""
