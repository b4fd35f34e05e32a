"""The HTTP health probes. They need no password and are served on the client ports and on the metrics port.

| path       | 200                   | 503, with the reason as the body                            |
| ---------- | --------------------- | ----------------------------------------------------------- |
| `/healthz` | the event loop runs   | the event loop does not respond (metrics port only)         |
| `/readyz`  | the node can serve    | it is starting or stopping, or lacks a leader of some shard |

While the node loads its data, only the metrics port is open, and `/healthz` passes there: a restart would not help.

On a client port the request line of a probe parses as an invalid inline command, so it is recognized on the error path
and costs valid commands nothing. The connection closes after the response: headers and body are never executed.
While `maxclients` is reached, `/readyz` fails on these ports, and `/healthz` still passes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from respkv import errors
from respkv.server.metrics.readiness import Readiness

if TYPE_CHECKING:
    from wsgiref.types import WSGIApplication

LOOP_TIMEOUT_S: Final = 3.0
_PATHS: Final = ("/healthz", "/readyz")
_METHODS: Final = (b"GET", b"HEAD", b"OPTIONS")  # OPTIONS is the default of HAProxy's checks
_VERSIONS: Final = (b"HTTP/1.0", b"HTTP/1.1")


class _Response(NamedTuple):
    status: str
    headers: list[tuple[str, str]]
    body: bytes


def _response(method: str, problem: str | None) -> _Response:
    body = f"{problem or 'ok'}\n".encode()
    headers = [("Content-Type", "text/plain"), ("Content-Length", str(len(body))), ("Cache-Control", "no-store")]
    return _Response("503 Service Unavailable" if problem else "200 OK", headers, b"" if method == "HEAD" else body)


def _problem(path: str, not_ready: Callable[[], str | None]) -> str | None:
    """Returns why the probe fails, or None. `/healthz` always passes: this call proves that the event loop runs."""
    return not_ready() if path == "/readyz" else None


def response_when_full(args: Sequence[bytes]) -> bytes | None:
    """Like `response_to`, for a connection beyond `maxclients`: the node is alive, but cannot take a client."""
    return response_to(args, lambda: errors.max_clients().text.removeprefix("ERR "))


def response_to(args: Sequence[bytes], not_ready: Callable[[], str | None]) -> bytes | None:
    """Returns the HTTP response if the command `args` is the request line of a probe, otherwise None."""
    if len(args) != 3 or args[0] not in _METHODS or args[2] not in _VERSIONS:
        return None
    path = args[1].partition(b"?")[0].decode(errors="replace")
    if path not in _PATHS:
        return None
    status, headers, body = _response(args[0].decode(), _problem(path, not_ready))
    lines = [f"HTTP/1.1 {status}", *map(": ".join, headers), "Connection: close", "", ""]
    return "\r\n".join(lines).encode() + body


def while_loading(step: Callable[[], str]) -> WSGIApplication:
    """Returns the WSGI application of a node that is loading its data: all paths but `/healthz` fail with `step`."""

    def app(environ: dict[str, Any], start: Callable[..., Any]) -> Iterable[bytes]:
        problem = None if environ.get("PATH_INFO") == "/healthz" else f"starting: {step()}"
        status, headers, body = _response(environ["REQUEST_METHOD"], problem)
        start(status, headers)
        return [body]

    return app


def with_probes(
    other: WSGIApplication, loop: asyncio.AbstractEventLoop, readiness: Readiness, timeout_s: float = LOOP_TIMEOUT_S
) -> WSGIApplication:
    """Returns a WSGI application that serves the probes and passes all other paths to `other`.

    It must not run on the thread of `loop`, because it waits up to `timeout_s` for the loop to evaluate each probe.
    """

    def app(environ: dict[str, Any], start: Callable[..., Any]) -> Iterable[bytes]:
        path = environ.get("PATH_INFO", "/")
        if path not in _PATHS:
            return other(environ, start)
        result: Future[str | None] = Future()
        try:
            loop.call_soon_threadsafe(lambda: result.set_result(_problem(path, readiness.problem)))
            problem = result.result(timeout_s)
        except TimeoutError:
            problem = f"the event loop has not responded for {timeout_s:g} seconds"
        except RuntimeError:  # the loop is closed
            problem = "stopping"
        status, headers, body = _response(environ["REQUEST_METHOD"], problem)
        start(status, headers)
        return [body]

    return app
