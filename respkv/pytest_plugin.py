"""Pytest fixtures that provide a server and a client. They are available wherever respkv is installed.

    def test_counts(respkv_client):
        assert respkv_client.incr("visits") == 1

    async def test_counts_asynchronously(respkv_async_client):  # with pytest-asyncio or AnyIO
        assert await respkv_async_client.incr("visits") == 1

Each pytest-xdist worker has its own server. The client is a `redis.Redis` and requires redis-py. A `conftest.py` may
override `respkv_options`.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import closing, suppress
from importlib import import_module
from inspect import iscoroutinefunction
from typing import TYPE_CHECKING, Any, Final

import pytest

if TYPE_CHECKING:
    import redis
    import redis.asyncio

    from respkv import Server

_ASYNCIO_FIXTURES: Final = "respkv-asyncio"


@pytest.fixture(scope="session")
def respkv_options() -> dict[str, Any]:
    """The server's configuration options. By default fsync is off, since test data need not survive a power loss."""
    return {"appendfsync": "no"}


@pytest.fixture(scope="session")
def respkv_server(respkv_options: dict[str, Any]) -> Iterator[Server]:
    """A `respkv.Server` (one node in a child process) that all tests of the session share."""
    from respkv import Server

    with Server(**respkv_options) as server:
        yield server


@pytest.fixture
def respkv_client(respkv_server: Server) -> Iterator[redis.Redis]:
    """A client of the server. Each test starts with empty databases, no running script and no blocked client.

    Settings and users stay as they are, unless they prevent the cleanup. In that case the server is restarted.
    """
    from redis import RedisError

    from respkv.constants.tunables import Tunables

    timeout_s = Tunables.from_environment().fixture_cleanup_timeout_s
    try:
        with respkv_server.client(socket_timeout=timeout_s) as client:
            _reset_server(client)
    except RedisError:
        respkv_server.stop()
        respkv_server.start()
        with respkv_server.client(socket_timeout=timeout_s) as client:
            _reset_server(client)
    with respkv_server.client() as client:
        yield client


@pytest.fixture
def respkv_url(respkv_server: Server, respkv_client: redis.Redis) -> str:
    """The URL of the server, which is reset as for `respkv_client`."""
    return respkv_server.url


@pytest.fixture
def respkv_async_client(request: pytest.FixtureRequest, respkv_server: Server, respkv_client: redis.Redis) -> Any:
    """A `redis.asyncio.Redis` for a test that runs under pytest-asyncio or AnyIO, reset like `respkv_client`.

    The client must be closed on the test's event loop, so it comes from a fixture of the plugin that runs the test.
    """
    has_asyncio_plugin = request.config.pluginmanager.has_plugin(_ASYNCIO_FIXTURES)
    if "anyio_backend" in request.fixturenames:
        # In its auto mode, pytest-asyncio marks and runs every async test, even one that has the `anyio` marker.
        is_shared = has_asyncio_plugin and request.node.get_closest_marker("asyncio") is not None
        return request.getfixturevalue("_respkv_asyncio_client_beside_anyio" if is_shared else "_respkv_anyio_client")
    if not (has_asyncio_plugin or iscoroutinefunction(request.function)):  # only the application has a loop
        return request.getfixturevalue("_respkv_client_without_plugin")
    if not has_asyncio_plugin:
        pytest.fail("respkv_async_client needs pytest-asyncio, or AnyIO and the `anyio` marker", pytrace=False)
    return request.getfixturevalue("_respkv_asyncio_client")


@pytest.fixture
def _respkv_client_without_plugin(respkv_server: Server) -> Iterator[redis.asyncio.Redis]:
    import asyncio

    yield (client := _async_client_of(respkv_server))
    with closing(asyncio.new_event_loop()) as loop:
        loop.run_until_complete(_close(client))


@pytest.fixture
async def _respkv_anyio_client(respkv_server: Server) -> AsyncIterator[redis.asyncio.Redis]:
    yield (client := _async_client_of(respkv_server))
    await _close(client)


def pytest_configure(config: pytest.Config) -> None:
    """Registers the fixture for pytest-asyncio if that plugin is active. Its strict mode needs its own decorator."""
    if not any(map(config.pluginmanager.has_plugin, ("asyncio", "pytest_asyncio.plugin"))):
        return

    class AsyncioFixtures:
        @import_module("pytest_asyncio").fixture  # type: ignore[untyped-decorator]
        async def _respkv_asyncio_client(self, respkv_server: Server) -> AsyncIterator[redis.asyncio.Redis]:
            yield (client := _async_client_of(respkv_server))
            await _close(client)

        @import_module("pytest_asyncio").fixture  # type: ignore[untyped-decorator]
        def _respkv_asyncio_client_beside_anyio(self, respkv_server: Server) -> Iterator[redis.asyncio.Redis]:
            """The asyncio client for a test that pytest-asyncio runs although it also uses AnyIO. The fixture is
            synchronous, because AnyIO might run an asynchronous one on another event loop."""
            import asyncio

            loop, client = asyncio.get_event_loop(), _async_client_of(respkv_server)
            yield client
            loop.run_until_complete(_close(client))

    config.pluginmanager.register(AsyncioFixtures(), _ASYNCIO_FIXTURES)


@pytest.fixture(autouse=True)
def _respkv_running(request: pytest.FixtureRequest) -> None:
    """Starts the shared server again if an earlier test stopped it. Tests that do not use it start no server."""
    if "respkv_server" in request.fixturenames:
        from respkv import Server

        server = request.getfixturevalue("respkv_server")
        if isinstance(server, Server):  # a project may override the fixture
            server.start()


def _async_client_of(server: Server) -> redis.asyncio.Redis:
    """Returns a client whose connections close with the event loop that has opened them.

    Starlette's TestClient runs the application on loops of its own, and no other loop can use or close their sockets.
    """
    closers: list[AsyncIterator[None]] = []

    async def close_with_loop(connection: Any) -> AsyncIterator[None]:
        try:
            yield
        finally:  # a loop finalizes its asynchronous generators before it closes
            await connection.disconnect(nowait=True)

    async def on_connect(connection: Any) -> None:
        await connection.on_connect()
        closers.append(close_with_loop(connection))
        await anext(closers[-1])

    return server.async_client(redis_connect_func=on_connect)


async def _close(client: redis.asyncio.Redis) -> None:
    with suppress(RuntimeError):  # a connection belongs to another loop, for which this one cannot wait
        await client.aclose()


def _reset_server(client: redis.Redis) -> None:
    """Kills a running script or function, ends CLIENT PAUSE, unblocks clients, and deletes all functions and keys."""
    from redis import ResponseError

    for end in (client.script_kill, client.function_kill, client.client_unpause):
        with suppress(ResponseError):  # there is nothing to end
            end()
    for other in client.client_list():
        if "b" in other["flags"]:  # it would consume what the next test writes
            client.client_unblock(int(other["id"]))
    client.function_flush()
    client.flushall()
