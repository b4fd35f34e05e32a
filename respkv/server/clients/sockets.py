"""Helpers for client sockets: address formatting, TCP keep-alive and shutdown."""

from __future__ import annotations

import contextlib
import os
import socket
from typing import Any, Final

from respkv.system import platform

_KEEPIDLE_S_MAX: Final = 32_767  # the kernel rejects larger values


def address_of(name: Any) -> str:
    """Formats a socket address as CLIENT LIST shows it."""
    if isinstance(name, tuple):
        host, port = name[:2]
        return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    return f"{os.fsdecode(name or '?')}:0"


def keep_alive(sock: Any, seconds: int) -> None:
    """Enables keep-alive probes on a TCP socket after `seconds` of silence. Zero leaves them off."""
    if sock is None or sock.family not in (socket.AF_INET, socket.AF_INET6):
        return
    if seconds:
        seconds = min(seconds, _KEEPIDLE_S_MAX)
        platform.set_keepalive(sock, seconds, interval_s=max(1, seconds // 3), probes=3)


def hang_up(sock: Any, how: int = socket.SHUT_RDWR) -> None:
    """Shuts down one or both directions of a socket that an asyncio transport owns."""
    with contextlib.suppress(OSError), socket.fromfd(sock.fileno(), sock.family, sock.type) as own:
        own.shutdown(how)
