"""Helpers for client sockets: address formatting, TCP keep-alive and shutdown."""

from __future__ import annotations

import contextlib
import os
import socket
from functools import lru_cache
from typing import Any, Final

from respkv.system import platform
from respkv.text.address import HostPort, is_loopback

_KEEPIDLE_S_MAX: Final = 32_767  # the kernel rejects larger values
_is_loopback_cached: Final = lru_cache(256)(is_loopback)  # parsing is a tenth of the cost of a connection


def address_of(name: Any) -> str:
    """Formats a socket address as CLIENT LIST shows it."""
    if isinstance(name, tuple):
        return str(HostPort(*name[:2]))
    return f"{os.fsdecode(name or '?')}:0"


def is_loopback_client(address: str) -> bool:
    """Returns whether a TCP address in the format of `address_of` is a loopback address."""
    return _is_loopback_cached(address.rpartition(":")[0].strip("[]"))


def keep_alive(sock: Any, seconds: int) -> None:
    """Enables keep-alive probes on a TCP socket after `seconds` of silence. Zero leaves them off."""
    if sock is None or sock.family not in (socket.AF_INET, socket.AF_INET6):
        return
    if seconds:
        seconds = min(seconds, _KEEPIDLE_S_MAX)
        platform.set_keepalive(sock, seconds, interval_s=max(1, seconds // 3), probes=3)


def shutdown_socket(sock: Any, how: int = socket.SHUT_RDWR) -> None:
    """Shuts down one or both directions of a socket that an asyncio transport owns."""
    with contextlib.suppress(OSError), socket.fromfd(sock.fileno(), sock.family, sock.type) as own:
        own.shutdown(how)
