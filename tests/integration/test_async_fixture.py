"""Tests the `respkv_async_client` fixture. The async plugins are optional; their cases need them installed."""

from __future__ import annotations

import pytest

pytestmark = pytest.mark.slow

pytest_plugins = ["pytester"]

STRICT = "-W", "error::ResourceWarning", "-W", "error::pytest.PytestUnraisableExceptionWarning"
TESTS = """
import pytest

pytestmark = pytest.mark.{marker}

@pytest.fixture
def anyio_backend():
    return "asyncio"

@pytest.mark.parametrize("attempt", range(2))
async def test_starts_empty(respkv_async_client, attempt):
    assert await respkv_async_client.incr("visits") == 1

async def test_earlier_clients_are_closed(respkv_async_client):
    assert not [client for client in await respkv_async_client.client_list() if client["cmd"].startswith("incr")]
"""


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("module", "marker", "options"),
    [
        ("pytest_asyncio", "asyncio", ()),
        ("pytest_asyncio", "asyncio", ("--asyncio-mode=auto",)),
        ("anyio", "anyio", ()),
        ("anyio", "anyio", ("--asyncio-mode=auto", "-p", "asyncio")),  # AnyIO is registered last and gets the fixtures
    ],
)
def test_the_client_works_under_each_plugin(
    pytester: pytest.Pytester, module: str, marker: str, options: tuple[str, ...]
) -> None:
    pytest.importorskip(module)
    if options:
        pytest.importorskip("pytest_asyncio")
    pytester.makepyfile(TESTS.format(marker=marker))
    pytester.runpytest_subprocess(*STRICT, *options).assert_outcomes(passed=3)


@pytest.mark.parametrize("options", [(), ("-p", "no:asyncio")], ids=["pytest-asyncio", "no plugin"])
def test_the_application_may_use_the_client_on_loops_of_its_own(
    pytester: pytest.Pytester, options: tuple[str, ...]
) -> None:
    """Starlette's TestClient uses such portals: one per request, or one for its `with` block."""
    pytest.importorskip("anyio")
    pytest.importorskip("pytest_asyncio")
    pytester.makepyfile("""
        import pytest, redis
        from anyio.from_thread import start_blocking_portal

        @pytest.fixture(scope="module")
        def lasting():
            with start_blocking_portal() as portal:
                yield portal

        def test_one_loop_per_request(respkv_async_client):
            for count in (1, 2):
                with start_blocking_portal() as portal:
                    assert portal.call(respkv_async_client.incr, "visits") == count

        def test_a_loop_that_outlives_the_test(lasting, respkv_async_client):
            assert lasting.call(respkv_async_client.incr, "visits") == 1

        def test_the_server_alone_keeps_its_keys(respkv_server):
            with respkv_server.client() as client:
                assert client.incr("visits") == 2

        def test_the_url_is_that_of_an_empty_server(respkv_url):
            with redis.Redis.from_url(respkv_url) as client:
                assert client.incr("visits") == 1
    """)
    pytester.runpytest_subprocess(*STRICT, *options).assert_outcomes(passed=4)


def test_a_missing_plugin_is_explained(pytester: pytest.Pytester) -> None:
    pytester.makepyfile("async def test_it(respkv_async_client): ...")
    result = pytester.runpytest_subprocess("-p", "no:asyncio", "-p", "no:anyio")
    result.assert_outcomes(errors=1)
    result.stdout.fnmatch_lines(["*needs pytest-asyncio, or AnyIO*"])
