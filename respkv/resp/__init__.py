"""Parsing and encoding of RESP, the Redis serialization protocol. This package performs no I/O.

An *input chunk* is the bytes that the parser receives in one `feed` call, normally from one socket read.
"""
