"""The interface between a storage engine and the code above it."""

from respkv.storage.bitcask.bitcask import Bitcask as Engine
from respkv.storage.bitcask.reading import LongRead

__all__ = ["Engine", "LongRead"]
