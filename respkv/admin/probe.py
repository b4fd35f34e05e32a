"""A client of `/readyz` on a node's client port, which answers without a password."""

from __future__ import annotations

from typing import Final, NamedTuple

from respkv.admin.client import Address, connect
from respkv.admin.tls import describe_error, explain_rejection

_RESPONSE_BYTES_MAX: Final = 4096


class Problem(NamedTuple):
    """Why a node is not ready, if it `has_answered`, and otherwise why it cannot be asked."""

    reason: str
    has_answered: bool = False

    def __str__(self) -> str:
        return f"not ready: {self.reason}" if self.has_answered else self.reason


def readiness_problem(address: Address, timeout_s: float) -> Problem | None:
    """Returns None if the node at `address` is ready."""
    try:
        connection = connect(address, timeout_s)
    except OSError as error:
        return Problem(f"cannot connect to {address}: {describe_error(error)}")
    hint = "" if address.tls is None else f"; {explain_rejection(address.tls_options)}"
    try:
        with connection, connection.makefile("rb") as response:
            connection.sendall(b"GET /readyz HTTP/1.0\r\n\r\n")
            status = response.readline(_RESPONSE_BYTES_MAX).decode(errors="replace").strip()
            if not status.startswith("HTTP/"):  # the connection was refused with a RESP error
                return Problem(status.removeprefix("-") or f"the server closed the connection{hint}")
            if status.split()[1:2] == ["200"]:
                return None
            body = response.read(_RESPONSE_BYTES_MAX).partition(b"\r\n\r\n")[2]
            return Problem(body.decode(errors="replace").strip() or status, has_answered=True)
    except OSError as error:
        hint = "" if isinstance(error, TimeoutError) else hint
        return Problem(f"no answer from {address}: {describe_error(error)}{hint}")
