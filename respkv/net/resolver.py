"""Resolves host names for listeners and outgoing connections, so that a slow or failed resolver does not stop a node.

Each name has at most one lookup in progress, on a thread of its own: in a shared pool, a few slow lookups would delay
all others, and the event loop would wait for them at exit. A caller that stops waiting leaves the lookup running, and
the next caller gets its result. A name's last addresses stay in use for as long as its lookups fail.
"""

from __future__ import annotations

import asyncio
import ipaddress
import socket
import threading
from concurrent.futures import Future
from typing import Any

REFRESH_S = 0.25  # how long a dial waits for a lookup if the name has resolved before


class LookupFailed(OSError):
    """A host name has no known address. `strerror` names it and says why."""


class _Name:
    """What is known about one host name. `addresses` are those of its last successful lookup."""

    def __init__(self, host: str) -> None:
        self.addresses: tuple[str, ...] = ()
        self.overdue: Future[None] | None = None  # the last lookup that a dial stopped waiting for
        self._host = host
        self._error = socket.EAI_AGAIN, "the name server has not answered yet"
        self._lookup: Future[None] | None = None

    def look_up(self) -> Future[None]:
        """Returns the lookup in progress, after starting one if there is none. It cannot be cancelled."""
        if self._lookup is None or self._lookup.done():
            self._lookup = Future()
            self._lookup.set_running_or_notify_cancel()
            try:
                threading.Thread(target=self._run, args=(self._lookup,), name="lookup", daemon=True).start()
            except RuntimeError:
                self._error = socket.EAI_AGAIN, "cannot start a thread for the lookup"
                self._lookup.set_result(None)
        return self._lookup

    def _run(self, lookup: Future[None]) -> None:
        try:
            found = socket.getaddrinfo(self._host, None, type=socket.SOCK_STREAM)
            self.addresses = tuple(dict.fromkeys(_host_of(address) for *_, address in found))
        except OSError as error:
            self._error = error.errno or socket.EAI_FAIL, error.strerror or str(error)
        except UnicodeError:  # an empty or overlong label
            self._error = socket.EAI_NONAME, "not a valid host name"
        finally:
            lookup.set_result(None)

    def result(self) -> tuple[str, ...]:
        if not self.addresses:
            number, reason = self._error
            raise LookupFailed(number, f"cannot resolve {self._host}: {reason}")
        return self.addresses


_names: dict[str, _Name] = {}


async def to_dial(host: str, first_lookup_s: float) -> tuple[str, ...]:
    """Returns the current IP addresses of `host`, or its last ones if the lookup is slow or fails.

    Raises LookupFailed, within `first_lookup_s`, if none is known yet.
    """
    if _is_numeric(host):
        return (host,)
    name = _name(host)
    lookup = name.look_up()
    if lookup is not name.overdue:
        try:
            async with asyncio.timeout(REFRESH_S if name.addresses else first_lookup_s):
                await asyncio.wrap_future(lookup)
        except TimeoutError:
            name.overdue = lookup
    return name.result()


async def to_bind(host: str) -> tuple[str, ...]:
    """Returns the IP addresses of `host`. Only the first listener waits for a lookup. Raises LookupFailed."""
    if _is_numeric(host):
        return (host,)
    name = _name(host)
    if not name.addresses:
        await asyncio.wrap_future(name.look_up())
    return name.result()


def known(host: str) -> tuple[str, ...]:
    """Returns the last IP addresses of `host`, if any, without a lookup."""
    return (host,) if _is_numeric(host) else _name(host).addresses


def refresh(host: str) -> None:
    """Looks `host` up in the background, so that its addresses are known if the resolver fails later."""
    if not _is_numeric(host):
        _name(host).look_up()


def family_of(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def socket_address(address: str, port: int) -> Any:
    """Returns the argument of `bind` or `connect` for an IP address, including its IPv6 scope. Raises OSError."""
    if "%" not in address:
        return address, port
    return socket.getaddrinfo(address, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)[0][4]


def _name(host: str) -> _Name:
    return _names.setdefault(host, _Name(host))


def _host_of(address: tuple[object, ...]) -> str:
    has_scope = len(address) == 4 and address[3]
    return f"{address[0]}%{address[3]}" if has_scope else str(address[0])


def _is_numeric(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True
