"""A destination in an S3 bucket, through obstore. The standard AWS environment variables configure it.

A store that is unreachable or hung causes an error within about 30 seconds, and callers decide whether to try again.
"""

from __future__ import annotations

import os
import re
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

from obstore.exceptions import AlreadyExistsError, BaseError
from obstore.store import S3Store

from respkv.admin.backup.destination import DestinationError, Exists, Missing, Unreadable

if TYPE_CHECKING:
    from obstore.store import ClientConfig

_ANSWER_S: Final = 15
_SLOWEST_BYTES_PER_S: Final = 32 << 10
_READ_S: Final = 3600
_READ_RETRIES: Final = 2
_RETRY_WITHIN_S: Final = 10
_PROBE_INTERVAL_S: Final = 5

_ERRORS: Final = (BaseError, OSError, ValueError, NotImplementedError)
_ENDPOINT_VARIABLES: Final = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
_KEY_VARIABLES: Final = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
_ROLE_VARIABLES: Final = (
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
)
_SET_KEYS: Final = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
_REMEDIES: Final = {
    "AccessDenied": "check that the bucket exists and that the credentials may list, get, put and delete its objects",
    "AuthorizationHeaderMalformed": "check AWS_REGION",
    "ExpiredToken": "renew AWS_SESSION_TOKEN and its keys",
    "InvalidAccessKeyId": "check AWS_ACCESS_KEY_ID",
    "NoSuchBucket": "create the bucket, or correct its name",
    "RequestTimeTooSkewed": "correct this machine's clock",
    "SignatureDoesNotMatch": "check AWS_SECRET_ACCESS_KEY",
}


class S3Destination:
    """Implements `Destination`. Opening it sends no request."""

    def __init__(self, bucket: str, prefix: str) -> None:
        self._bucket = bucket
        self._prefix = prefix
        self._writers: dict[int, S3Store] = {}  # by timeout, which obstore cannot set per request
        self._checked_exclusion = False
        with self._attempting("open the bucket"):
            _check_credentials()
            self._options = _client_options()
            self._reader = self._open({"read_timeout": f"{_ANSWER_S}s", "timeout": f"{_READ_S}s"}, _READ_RETRIES)

    def __str__(self) -> str:
        return f"s3://{self._bucket}/{self._prefix}".removesuffix("/")

    def create(self, name: str, data: bytes) -> None:
        with self._attempting(f"write {name}"):
            try:
                self._put(name, data)
            except AlreadyExistsError:
                raise Exists(f"{self}: {name} already exists") from None
            if not self._checked_exclusion:
                # Some compatible stores ignore the condition. Sending the same data again detects that harmlessly.
                with suppress(AlreadyExistsError):
                    self._put(name, data)
                    with suppress(*_ERRORS):  # otherwise the next attempt would find the name taken
                        self._reader.delete(name)
                    raise DestinationError(f"{self}: the store ignores If-None-Match: use one with conditional writes")
                self._checked_exclusion = True

    def read(self, name: str, limit: int | None = None) -> bytes:
        with self._attempting(f"read {name}"):
            try:
                if limit is None:
                    return bytes(self._reader.get(name).bytes())
                return bytes(self._reader.get_range(name, start=0, end=max(limit, 1)))[:limit]
            except _ERRORS as error:
                if _code(error) == "InvalidRange":  # the object is empty
                    return b""
                if _is_missing_object(error):
                    raise Missing(f"{self}: {name} does not exist") from None
                if _code(error) == "InvalidObjectState":
                    raise Unreadable(f"{self}: {name} has been moved to an archive storage class") from None
                raise

    def sizes(self) -> dict[str, int]:
        with self._attempting("list the objects"):
            pages = self._reader.list(chunk_size=1000)
            return {entry["path"]: entry["size"] for page in pages for entry in page}

    def delete(self, name: str) -> None:
        with self._attempting(f"delete {name}"):
            try:
                self._reader.delete(name)
            except _ERRORS as error:
                if not _is_missing_object(error):
                    raise

    @contextmanager
    def _attempting(self, action: str) -> Iterator[None]:
        try:
            yield
        except _ERRORS as error:
            # The cause is dropped so that no traceback shows it: see `_reason`.
            raise DestinationError(f"{self}: cannot {action}: {_reason(error)}") from None

    def _open(self, timeouts: ClientConfig, retries: int) -> S3Store:
        return S3Store(
            self._bucket,
            prefix=self._prefix or None,
            config={"conditional_put": "etag", "disable_bulk_delete": True},  # some stores lack DeleteObjects
            client_options=self._options | timeouts,
            retry_config={"max_retries": retries, "retry_timeout": timedelta(seconds=_RETRY_WITHIN_S), "backoff": {}},
        )

    def _put(self, name: str, data: bytes) -> None:
        """Uploads an object, with a timeout that grows with its size, because obstore reports no progress."""
        timeout_s = _ANSWER_S
        while timeout_s * _SLOWEST_BYTES_PER_S < len(data):
            timeout_s *= 2
        if timeout_s not in self._writers:
            # No retries: if the answer to a successful attempt were lost, the next one would report `Exists`.
            self._writers[timeout_s] = self._open({"timeout": f"{timeout_s}s"}, retries=0)

        def put() -> None:
            self._writers[timeout_s].put(name, data, mode="create", use_multipart=False)

        if timeout_s == _ANSWER_S:
            return put()
        # Probes tell a slow link from a hung store. The first one keeps abandoned uploads from piling up.
        self._probe(name)
        upload = _in_background(put)
        while not wait([upload], _PROBE_INTERVAL_S).done:
            self._probe(name)
        return upload.result()

    def _probe(self, name: str) -> None:
        """Raises the error of a small request, unless the store answers it."""
        try:
            self._reader.head(name)
        except _ERRORS as error:
            if not _status(error):
                raise


def _in_background(call: Callable[[], None]) -> Future[None]:
    """Runs `call` on a thread that, unlike an executor's, does not delay the exit of the process."""
    future: Future[None] = Future()

    def run() -> None:
        try:
            call()
            future.set_result(None)
        except BaseException as error:  # noqa: BLE001 - the caller raises it
            future.set_exception(error)

    threading.Thread(target=run, name="s3-upload", daemon=True).start()
    return future


def _check_credentials() -> None:
    """Raises ValueError for credentials that cannot work. Without any, obstore asks the EC2 metadata service."""
    for name in (*_KEY_VARIABLES, "AWS_SESSION_TOKEN", "AWS_REGION", "AWS_DEFAULT_REGION"):
        if name in os.environ and not re.fullmatch(r"[!-~]+", os.environ[name]):
            raise ValueError(f"{name} is empty, or has a space, a line break or a non-ASCII character")
    keys = [name for name in _KEY_VARIABLES if name in os.environ]
    if len(keys) == 1:
        raise ValueError(f"only {keys[0]} is set: {_SET_KEYS}")
    has_role = any(name in os.environ for name in _ROLE_VARIABLES)
    if not keys and not has_role and os.environ.get("AWS_EC2_METADATA_DISABLED", "").lower() == "true":
        raise ValueError(f"no credentials: {_SET_KEYS}")


def _client_options() -> ClientConfig:
    """Returns the settings that the AWS tools take from the environment and obstore does not. Raises ValueError."""
    options: ClientConfig = {}
    if name := next((name for name in _ENDPOINT_VARIABLES if name in os.environ), None):
        if not _is_endpoint(os.environ[name]):
            raise ValueError(f"{name} must have the form https://HOST[:PORT] or http://HOST[:PORT]")
        options["allow_http"] = os.environ[name].startswith("http://")
    if bundle := os.environ.get("AWS_CA_BUNDLE"):
        try:
            options["root_certificate"] = Path(bundle).read_bytes()
        except OSError as error:
            raise ValueError(f"cannot read AWS_CA_BUNDLE ({bundle}): {error.strerror}") from None
    return options


def _is_endpoint(url: str) -> bool:
    with suppress(ValueError):
        return bool(re.fullmatch(r"https?://[\w.:\[\]-]+(/[\w./-]*)?", url, re.ASCII)) and urlsplit(url).port != 0
    return False


# obstore gives the details of an error only as text.


def _find(pattern: str, error: Exception) -> str:
    match = re.search(pattern, str(error))
    return match[1] if match else ""


def _status(error: Exception) -> str:
    return _find(r"status code: (\d+[\w ]*)", error)


def _code(error: Exception) -> str:
    return _find(r"<Code>(\w+)</Code>", error)


def _is_missing_object(error: Exception) -> bool:
    """A missing bucket has the same status, as has a server that is not an S3 store."""
    return _code(error) == "NoSuchKey"


def _reason(error: Exception) -> str:
    """Describes an error in one line, without response bodies and query strings, which can contain session tokens."""
    server = _find(r"Error performing \w+ (https?://[^/?\s]+)", error) or "the store"
    if status := _status(error):
        code = _code(error)
        reason = f"{server} answered {status}" + (f" ({code})" if code else "")
    elif "redirect" in str(error):
        return "the bucket is in another region: check AWS_REGION"
    elif "HTTP error" in str(error):
        cause = _find(r'message: "([^"]+)"', error) or _find(r"(InvalidCertificate|InvalidMessage|dns error)", error)
        reason = f"no answer from {server} ({'timed out' if 'TimedOut' in str(error) else cause or 'connection lost'})"
    else:
        return re.sub(r"\?\S+", "", str(error).partition("\n")[0])
    if "/latest/api/token" in str(error) or "/latest/meta-data/" in str(error):
        return f"no credentials from the EC2 metadata service: {_SET_KEYS}"
    return f"{reason}: {_REMEDIES[_code(error)]}" if _code(error) in _REMEDIES else reason
