"""Pytest fixtures that provide a server and a client. They are available wherever respkv is installed.

    def test_counts(respkv_client):
        assert respkv_client.incr("visits") == 1

Each pytest-xdist worker has its own server. The client is a `redis.Redis` and requires redis-py. A `conftest.py` may
override `respkv_options`.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import pytest

if TYPE_CHECKING:
    import redis

    from respkv import Server

CLEANUP_TIMEOUT_S: Final = 30.0


@pytest.fixture(scope="session")
def respkv_options() -> dict[str, Any]:
    """The options for `respkv.Server`. Syncing is off by default, since test data need not survive a power loss."""
    return {"appendfsync": "no"}


@pytest.fixture(scope="session")
def respkv_server(respkv_options: dict[str, Any]) -> Iterator[Server]:
    """A `respkv.Server` that all tests of the session share."""
    from respkv import Server

    with Server(**respkv_options) as server:
        yield server


@pytest.fixture
def respkv_client(respkv_server: Server, _respkv_restored: None) -> Iterator[redis.Redis]:
    """A client of the server. Before each test all databases are empty, and no earlier command runs or blocks."""
    from redis import RedisError

    try:
        with respkv_server.client(socket_timeout=CLEANUP_TIMEOUT_S) as client:
            _reset(client)
    except RedisError:
        respkv_server.stop()
        respkv_server.start()
        with respkv_server.client(socket_timeout=CLEANUP_TIMEOUT_S) as client:
            _reset(client)
    with respkv_server.client() as client:
        yield client


@pytest.fixture
def _respkv_restored(respkv_server: Server) -> Iterator[None]:
    """Undoes what one test does to the server's process, users and configuration."""
    from respkv.server_state import preserved

    with preserved(respkv_server):
        yield


@pytest.fixture(autouse=True)
def _respkv_restored_without_client(request: pytest.FixtureRequest) -> None:
    """Extends `_respkv_restored` to tests that use only the server. Other tests start no server."""
    if "respkv_server" in request.fixturenames:
        from respkv import Server

        if isinstance(request.getfixturevalue("respkv_server"), Server):  # a project may override the fixture
            request.getfixturevalue("_respkv_restored")


def _reset(client: redis.Redis) -> None:
    """Ends running scripts and functions, unblocks clients, and deletes all functions and keys."""
    from redis import ResponseError

    for kill in (client.script_kill, client.function_kill):
        with suppress(ResponseError):  # none is running
            kill()
    for other in client.client_list():
        if "b" in other["flags"]:  # it would consume what the next test writes
            client.client_unblock(int(other["id"]))
    client.function_flush()
    client.flushall()
