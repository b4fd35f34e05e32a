"""Answers the server's questions to the kernel about simulated client sockets, which have no descriptor."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any
from unittest.mock import patch

from respkv.server.clients.connection import Connection
from respkv.system import platform

if TYPE_CHECKING:
    from tests.sim.world import World


class _Descriptor(int):
    """The descriptor -1, with the transport that it stands for."""

    transport: Any


def _descriptor_of(connection: Connection) -> _Descriptor:
    fd = _Descriptor(-1)
    fd.transport = connection.transport
    return fd


def _unacknowledged_bytes(fd: _Descriptor) -> int:
    return getattr(fd.transport, "unacknowledged_bytes", 0)


def report_socket_states(world: World) -> None:
    for each in (
        (Connection, "fd", property(_descriptor_of)),
        (platform, "has_hung_up", lambda fd: getattr(fd.transport, "has_hung_up", False)),
        (platform, "is_reset", lambda fd: _unacknowledged_bytes(fd) > 0),
        (platform, "unacknowledged_bytes", _unacknowledged_bytes),
    ):
        world.patches.enter_context(patch.object(*each))
