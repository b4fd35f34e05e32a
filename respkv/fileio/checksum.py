"""The fastest available CRC-32 (the polynomial of zlib and IEEE 802.3) and Adler-32.

Every byte that respkv stores, reads or replicates is checksummed, usually more than once. `isal` uses carry-less
multiplication (on x86-64: 57 ns against zlib's 181 ns for 105 bytes, and 13 times as fast for 100 kB). Where it is not
installed, zlib computes the same values.
"""

from __future__ import annotations

try:
    from isal.isal_zlib import adler32, crc32
except ImportError:
    from zlib import adler32, crc32

__all__ = ["adler32", "crc32"]
