"""The version of respkv, and the version of Redis that it presents to clients."""

from functools import cache

__version__ = "0.11.0"
REDIS_VERSION = "7.4.0"
"""The Redis version whose commands and options clients can rely on, and the default of `redis-version`."""
_BYTE = r"(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])"
REDIS_VERSION_PATTERN = rf"^{_BYTE}\.{_BYTE}\.{_BYTE}\Z"


@cache
def version_number(redis_version: str) -> int:
    """Returns a version as 0xMMmmpp, like Lua's `redis.REDIS_VERSION_NUM`."""
    return int.from_bytes(map(int, redis_version.split(".")))


def has_short_doubles(redis_version: str) -> bool:
    """Whether a node that reports this version prints short doubles (`respkv.replies.doubles`)."""
    return version_number(redis_version) >= 0x07_02_00
