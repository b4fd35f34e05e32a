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
def respkv_client(respkv_server: Server) -> Iterator[redis.Redis]:
    """A client of the server. Before each test all databases are empty, and no earlier command runs or blocks.

    Settings and users stay as they are, unless they prevent the cleanup. In that case the server is restarted.
    """
    from redis import RedisError

    try:
        with respkv_server.client(socket_timeout=CLEANUP_TIMEOUT_S) as client:
            _tidy_up(client)
    except RedisError:
        respkv_server.stop()
        respkv_server.start()
        with respkv_server.client(socket_timeout=CLEANUP_TIMEOUT_S) as client:
            _tidy_up(client)
    with respkv_server.client() as client:
        yield client


@pytest.fixture(autouse=True)
def _respkv_running(request: pytest.FixtureRequest) -> None:
    """Starts the shared server again if an earlier test stopped it. Tests that do not use it start no server."""
    if "respkv_server" in request.fixturenames:
        from respkv import Server

        server = request.getfixturevalue("respkv_server")
        if isinstance(server, Server):  # a project may override the fixture
            server.start()


def _tidy_up(client: redis.Redis) -> None:
    """Ends running scripts, functions and pauses, unblocks clients, and deletes all functions and keys."""
    from redis import ResponseError

    for end in (client.script_kill, client.function_kill, client.client_unpause):
        with suppress(ResponseError):  # there is nothing to end
            end()
    for other in client.client_list():
        if "b" in other["flags"]:  # it would consume what the next test writes
            client.client_unblock(int(other["id"]))
    client.function_flush()
    client.flushall()
