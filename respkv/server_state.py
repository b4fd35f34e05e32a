"""Saves and restores the users and configuration of a `respkv.Server`, for the pytest fixtures.

The state is restored with ordinary commands, so connections and keys survive. A server that no longer accepts them
(it is paused, suspended, or its default user is locked out) is restarted first.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple

from respkv.admin.client import Client, ClientError
from respkv.embedded import Server, ServerError

TIMEOUT_S: Final = 5.0  # a server that is silent for longer is restarted
RESTARTED_TIMEOUT_S: Final = 60.0


class _State(NamedTuple):
    users: dict[bytes, list[bytes]]  # the ACL rules by user name
    config: dict[bytes, bytes]


@contextmanager
def preserved(server: Server) -> Iterator[None]:
    """Ensures that `server` runs, and restores its state at the end of the block. Raises ServerError."""
    server.start()
    saved = None
    with suppress(ClientError), Client(server.address, TIMEOUT_S) as client:  # the caller's setup may forbid this
        saved = _State(_users(client), _config(client))
    yield
    server.start()
    if saved is None:
        return
    with suppress(ClientError):
        _restore(server, saved, TIMEOUT_S)
        return
    server.stop()
    server.start()
    try:
        _restore(server, saved, RESTARTED_TIMEOUT_S)
    except ClientError as error:
        raise ServerError(f"cannot restore the users in {server.directory}: {error}; use a new directory") from None


def _users(client: Client) -> dict[bytes, list[bytes]]:
    return {name: rules for _, name, *rules in (line.split(b" ") for line in client.call("ACL", "LIST"))}


def _config(client: Client) -> dict[bytes, bytes]:
    flat = client.call("CONFIG", "GET", "*")
    return dict(zip(flat[::2], flat[1::2], strict=True))


def _restore(server: Server, saved: _State, timeout_s: float) -> None:
    """Restores the `saved` configuration and users. Raises ClientError."""
    with Client(server.address, timeout_s) as client:
        _try(client, b"CLIENT", b"UNPAUSE")
        config = _config(client)
        for name, value in saved.config.items():
            if config.get(name) != value:
                _try(client, b"CONFIG", b"SET", name, value)
        users = _users(client)
        for name, rules in saved.users.items():
            if users.get(name) != rules:
                client.call("ACL", "SETUSER", name, "reset", *rules)
        if added := users.keys() - saved.users.keys():
            client.call("ACL", "DELUSER", *added)


def _try(client: Client, *args: bytes) -> None:
    """Sends a command and ignores ERR: the command may be renamed, or set a value that the node manages itself."""
    try:
        client.call(*args)
    except ClientError as error:
        if error.code != "ERR":
            raise
