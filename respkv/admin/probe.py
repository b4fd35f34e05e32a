"""Asks a node whether it is ready, and selects a node from a list.

`/readyz` on a node's client port answers without a password.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from respkv.admin.client import Address, Client, ClientError, connect
from respkv.admin.tls import describe_error, explain_rejection

ANSWER_S: Final = 3.0
"""How long a listed node may take to accept a connection, and to send each reply."""
_RESPONSE_BYTES_MAX: Final = 4096
_LOGIN_ERRORS: Final = ("NOAUTH", "NOPERM", "WRONGPASS")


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


def first_answering(addresses: Sequence[Address]) -> tuple[int, list[str]]:
    """Returns the index of the first node that answers, and why each earlier one was skipped. Raises ClientError.

    A rejected login is an answer, which the tool then reports. A node that cannot serve, because it is loading, paused
    or cut off from the majority, is selected only if no other node can. A single node is not asked.
    """
    if len(addresses) == 1:
        return 0, []
    problems: list[str] = []
    not_serving: list[int] = []
    for index, address in enumerate(addresses):
        if (problem := _serving_problem(address)) is None:
            return index, problems
        problems.append(f"{address} ({problem.reason})")
        if problem.has_answered:
            not_serving.append(index)
    if not not_serving:
        raise ClientError(f"no node answers: {', '.join(problems)}")
    return not_serving[0], problems[: not_serving[0]]


def _serving_problem(address: Address) -> Problem | None:
    has_answered = False
    try:
        with Client(address, ANSWER_S) as client:
            client.identify()  # a paused node answers this
            has_answered = True
            client.call("PING")
    except ClientError as error:
        if error.code not in _LOGIN_ERRORS:
            return Problem(str(error).removeprefix(f"cannot connect to {address}: "), has_answered or bool(error.code))
    problem = readiness_problem(address, ANSWER_S)
    return problem if problem is not None and problem.has_answered else None  # Redis has no readiness check
