"""An S3 server on loopback with injectable faults, for this process and for others. It checks no signatures.

with S3Mock() as store:
    store.fail_randomly(0.1, seed=1)
    subprocess.run(["respkv", "backup", "list", store.url("archive")], env=os.environ | store.variables)
    print(len(store.requests))
"""

from __future__ import annotations

import base64
import hashlib
import http.server
import random
import re
import socket
import struct
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from email.message import Message
from urllib.parse import parse_qsl, quote_plus, unquote, urlsplit
from xml.sax.saxutils import escape

from tests.support.seaweedfs import BUCKET, client_variables


@dataclass(frozen=True)
class Request:
    """`method` is that of HTTP, or LIST. `key` includes the prefix."""

    method: str
    key: str
    headers: Message


@dataclass(frozen=True)
class Error:
    """An error response. The request is not executed. `more` is further XML."""

    status: int
    code: str
    message: str = ""
    more: str = ""


SLOW_DOWN = Error(503, "SlowDown", "Please reduce your request rate.")
INTERNAL_ERROR = Error(500, "InternalError", "We encountered an internal error. Please try again.")
TOO_MANY_REQUESTS = Error(429, "TooManyRequests")
REQUEST_TIMEOUT = Error(400, "RequestTimeout", "Your socket connection was not read from or written to in time.")
CONFLICT = Error(409, "ConditionalRequestConflict", "A conflicting operation occurred.")
RESET = "reset"  # the connection is reset, and the request is not executed
LOST_RESPONSE = "lost response"  # the request is executed, and then the connection is reset
TRUNCATED = "truncated"  # the request is executed, and the connection is closed in the middle of the response
TRANSIENT = (SLOW_DOWN, INTERNAL_ERROR, TOO_MANY_REQUESTS, REQUEST_TIMEOUT, CONFLICT, RESET, LOST_RESPONSE, TRUNCATED)

Fault = Error | str


class S3Mock:
    """One bucket, `BUCKET`.

    Attributes:
        objects: the contents by key, which a test may change.
        requests: all that have arrived.
        faults: those that were injected.
        fault: is called for each request, and returns its fault or None. It may block.
        variables: the environment of a client.
    """

    def __init__(self, *, page_size: int = 1000):
        self.objects: dict[str, bytes] = {}
        self.requests: list[Request] = []
        self.faults: list[Fault] = []
        self.fault: Callable[[Request], Fault | None] = lambda _: None
        self.page_size = page_size
        self.lock = threading.Lock()

    def __enter__(self):
        self._server = _Server(("127.0.0.1", 0), _Handler)
        self._server.store = self
        self.variables = client_variables(self._server.server_port)
        threading.Thread(target=self._server.serve_forever, args=(0.01,), daemon=True).start()
        return self

    def __exit__(self, *_error):
        self._server.shutdown()
        self._server.server_close()

    def url(self, prefix: str) -> str:
        return f"s3://{BUCKET}/{prefix}"

    def fail_randomly(self, fraction: float, *, seed: int) -> None:
        """Gives that fraction of all requests one of the `TRANSIENT` faults."""
        rng = random.Random(seed)
        self.fault = lambda _: rng.choice(TRANSIENT) if rng.random() < fraction else None

    def fail_next(self, *faults: Fault | None) -> None:
        """Gives the next requests one of `faults` each."""
        remaining = iter(faults)
        self.fault = lambda _: next(remaining, None)


class _Server(http.server.ThreadingHTTPServer):
    request_queue_size = 128
    store: S3Mock


_Response = tuple[int, bytes, dict[str, str]]


class _Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def log_message(self, *_):
        pass

    def handle(self):
        with suppress(ConnectionError):  # the client was killed, or has given up
            super().handle()

    def serve(self):
        store, url = self.server.store, urlsplit(self.path)
        bucket, _, key = unquote(url.path)[1:].partition("/")
        query = dict(parse_qsl(url.query))
        size = int(self.headers.get("Content-Length", 0))
        if len(body := self.rfile.read(size)) < size:
            return self._reset()
        request = Request("LIST" if "list-type" in query else self.command, key, self.headers)
        store.requests.append(request)
        if fault := store.fault(request):
            store.faults.append(fault)
        if fault == RESET:
            return self._reset()
        if isinstance(fault, Error):
            return self._send(*_error(fault))
        if bucket != BUCKET:
            return self._send(*_error(Error(404, "NoSuchBucket", "The specified bucket does not exist")))
        with store.lock:
            response = _list(store, query) if request.method == "LIST" else _execute(store.objects, request, body)
        if fault == LOST_RESPONSE or (fault == TRUNCATED and not response[1]):
            return self._reset()
        return self._send(*response, truncates=fault == TRUNCATED)

    do_GET = do_HEAD = do_PUT = do_DELETE = serve  # noqa: N815

    def _send(self, status, body, headers, *, truncates=False):
        self.send_response(status)
        common = {"Content-Length": str(len(body)), "ETag": '"1"', "Last-Modified": self.date_time_string()}
        for name, value in (common | headers).items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body[: len(body) // 2] if truncates else body)
        self.close_connection |= truncates

    def _reset(self):
        self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.connection.close()
        self.close_connection = True


def _error(error: Error) -> _Response:
    body = f"<Error><Code>{error.code}</Code><Message>{escape(error.message)}</Message>{error.more}</Error>"
    return error.status, body.encode(), {}


def _execute(objects: dict[str, bytes], request: Request, body: bytes) -> _Response:
    data = objects.get(request.key)
    if request.method == "PUT":
        checksum = request.headers.get("x-amz-checksum-sha256")
        if checksum and base64.b64decode(checksum) != hashlib.sha256(body).digest():
            return _error(Error(400, "BadDigest"))
        if data is not None and request.headers.get("If-None-Match") == "*":
            return _error(Error(412, "PreconditionFailed"))
        objects[request.key] = body
        return 200, b"", {}
    if request.method == "DELETE":
        objects.pop(request.key, None)
        return 204, b"", {}
    if data is None:
        return _error(Error(404, "NoSuchKey", "The specified key does not exist."))
    if not (span := re.fullmatch(r"bytes=(\d+)-(\d*)", request.headers.get("Range", ""))):
        return 200, data, {}
    first = int(span[1])
    if not (part := data[first : int(span[2] or len(data)) + 1]):
        return _error(Error(416, "InvalidRange"))
    return 206, part, {"Content-Range": f"bytes {first}-{first + len(part) - 1}/{len(data)}"}


def _list(store: S3Mock, query: dict[str, str]) -> _Response:
    after = bytes.fromhex(query.get("continuation-token", "")).decode() or query.get("start-after", "")
    keys = sorted(key for key in list(store.objects) if key > after and key.startswith(query.get("prefix", "")))
    is_encoded, is_truncated = query.get("encoding-type") == "url", len(keys) > store.page_size
    parts = [f"<IsTruncated>{str(is_truncated).lower()}</IsTruncated>"]
    if is_encoded:
        parts.append("<EncodingType>url</EncodingType>")
    if is_truncated:
        parts.append(f"<NextContinuationToken>{keys[store.page_size - 1].encode().hex()}</NextContinuationToken>")
    for key in keys[: store.page_size]:
        # Amazon writes a control character as a reference, which XML 1.0 does not allow.
        text = quote_plus(key, "/") if is_encoded else re.sub(r"[\0-\x1f]", lambda c: f"&#{ord(c[0])};", escape(key))
        details = f"<Size>{len(store.objects[key])}</Size><LastModified>2030-01-01T00:00:00.000Z</LastModified>"
        parts.append(f"<Contents><Key>{text}</Key>{details}</Contents>")
    body = f'<ListBucketResult xmlns="http://s3.amazonaws.com/doc/2006-03-01/">{"".join(parts)}</ListBucketResult>'
    return 200, body.encode(), {}
