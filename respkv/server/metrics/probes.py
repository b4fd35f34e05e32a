"""The HTTP health probes. They need no password and are served on the client ports and on the metrics port.

| path       | 200                   | 503, with the reason as the body                            |
| ---------- | --------------------- | ----------------------------------------------------------- |
| `/healthz` | the event loop runs   | the event loop does not respond (metrics port only)         |
| `/readyz`  | the node can serve    | it is starting or stopping, or lacks a leader of some shard |

A *role check* is `/readyz?leader` (`Readiness.leads_shard`) or `/readyz?balance` (`Readiness.attracts_clients`). A
ready node without the role answers 404, which tells HAProxy to keep its connections but send no new ones.

While the node loads its data, only the metrics port is open, and `/healthz` passes there: a restart would not help.

On a client port the request line of a probe parses as an invalid inline command, so it is recognized on the error path
and costs valid commands nothing. The connection closes after the response: headers and body are never executed.
While `maxclients` is reached, `/readyz` fails on these ports, and `/healthz` still passes. A ready node then
answers a role check with 404, so that further clients go to other nodes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from respkv.replies import errors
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


class _Verdict(NamedTuple):
    reason: str
    status: str = "503 Service Unavailable"


_PASSED: Final = _Verdict("ok", "200 OK")
_LACKS_ROLE: Final = "404 Not Found"


def _response(method: str, verdict: _Verdict) -> _Response:
    body = f"{verdict.reason}\n".encode()
    headers = [("Content-Type", "text/plain"), ("Content-Length", str(len(body))), ("Cache-Control", "no-store")]
    return _Response(verdict.status, headers, b"" if method == "HEAD" else body)


def _evaluate(path: str, query: str, readiness: Readiness, *, is_full: bool = False) -> _Verdict:
    if path == "/healthz":  # this call proves that the event loop runs
        return _PASSED
    if problem := readiness.problem():
        return _Verdict(problem)
    roles = {parameter.partition("=")[0] for parameter in query.split("&")} & {"leader", "balance"}
    if is_full:
        reason = errors.max_clients().text.removeprefix("ERR ")
        return _Verdict(reason, _LACKS_ROLE) if roles else _Verdict(reason)
    if roles and not (readiness.leads_shard if "leader" in roles else readiness.attracts_clients):
        return _Verdict("leads no shard", _LACKS_ROLE)
    return _PASSED


def response_to(args: Sequence[bytes], readiness: Readiness, *, is_full: bool = False) -> bytes | None:
    """Returns the HTTP response if the command `args` is the request line of a probe, otherwise None.

    `is_full` means that the connection is beyond `maxclients`.
    """
    if len(args) != 3 or args[0] not in _METHODS or args[2] not in _VERSIONS:
        return None
    path, _, query = args[1].decode(errors="replace").partition("?")
    if path not in _PATHS:
        return None
    status, headers, body = _response(args[0].decode(), _evaluate(path, query, readiness, is_full=is_full))
    lines = [f"HTTP/1.1 {status}", *map(": ".join, headers), "Connection: close", "", ""]
    return "\r\n".join(lines).encode() + body


def while_loading(step: Callable[[], str]) -> WSGIApplication:
    """Returns the WSGI application of a node that is loading its data: all paths but `/healthz` fail with `step`."""

    def app(environ: dict[str, Any], start: Callable[..., Any]) -> Iterable[bytes]:
        verdict = _PASSED if environ.get("PATH_INFO") == "/healthz" else _Verdict(f"starting: {step()}")
        status, headers, body = _response(environ["REQUEST_METHOD"], verdict)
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
        path, query = environ.get("PATH_INFO", "/"), environ.get("QUERY_STRING", "")
        if path not in _PATHS:
            return other(environ, start)
        result: Future[_Verdict] = Future()
        try:
            loop.call_soon_threadsafe(lambda: result.set_result(_evaluate(path, query, readiness)))
            verdict = result.result(timeout_s)
        except TimeoutError:
            verdict = _Verdict(f"the event loop has not responded for {timeout_s:g} seconds")
        except RuntimeError:  # the loop is closed
            verdict = _Verdict("stopping")
        status, headers, body = _response(environ["REQUEST_METHOD"], verdict)
        start(status, headers)
        return [body]

    return app
