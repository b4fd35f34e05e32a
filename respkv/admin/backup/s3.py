"""A destination in an S3 bucket, through obstore. The standard AWS environment variables configure it.

A request that fails transiently is repeated for a minute, with exponential backoff and jitter. obstore's own retries
are off, because they skip some transient errors, and take an upload whose response was lost for another writer's.
"""

from __future__ import annotations

import os
import random
import re
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import wait
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import TYPE_CHECKING, Final, TypeVar
from urllib.parse import urlsplit

import obstore
from obstore.exceptions import AlreadyExistsError, BaseError, InvalidPathError
from obstore.store import S3Store

from respkv.admin.backup.destination import DestinationError, Exists, Missing, Refused, Unreadable, in_background
from respkv.admin.backup.s3_failures import SET_KEYS, Failure, failure_of, is_timeout
from respkv.admin.backup.s3_listing import fetch_page, page_query
from respkv.system import platform

if TYPE_CHECKING:
    from obstore.store import ClientConfig, S3Config

T = TypeVar("T")

_ANSWER_S: Final = 15
_SLOWEST_BYTES_PER_S: Final = 32 << 10
_READ_S: Final = 3600
_RETRY_S: Final = 60.0
_FIRST_CONTACT_SHARE: Final = 1 / 20  # of the retry time, until the store has answered once: its address may be wrong
_FIRST_DELAY_SHARE: Final = 1 / 600
_LONGEST_DELAY_SHARE: Final = 1 / 12
_SIGNATURE_LIFETIME: Final = timedelta(minutes=15)
_PAGE_NAMES: Final = 1000
_PROBE_INTERVAL_S: Final = 5

_ERRORS: Final = (BaseError, Failure, OSError, ValueError, NotImplementedError)
_ENDPOINT_VARIABLES: Final = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
_KEY_VARIABLES: Final = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
_ROLE_VARIABLES: Final = (
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
)


class S3Destination:
    """Implements `Destination`. Opening it sends no request. `retry_s` counts from a request's first failure."""

    def __init__(self, bucket: str, prefix: str, *, retry_s: float = _RETRY_S) -> None:
        self._bucket = bucket
        self._prefix = prefix
        self._retry_s = retry_s
        self._writers: dict[tuple[int, bool], S3Store] = {}  # by timeout and checksum, which obstore sets per store
        self._failures: dict[int, tuple[float, Failure]] = {}  # by retrying thread: when it first failed, and last why
        self._has_answered = False
        self._checked_exclusion = False
        self._sends_checksums = True
        self._has_malformed_keys = False
        with self._attempting("open the bucket"):
            _check_credentials()
            self._options = _client_options()
            self._reader = self._open({"read_timeout": f"{_ANSWER_S}s", "timeout": f"{_READ_S}s"}, {})

    def __str__(self) -> str:
        return f"s3://{self._bucket}/{self._prefix}".removesuffix("/")

    def create(self, name: str, data: bytes) -> None:
        attempts = 0

        def put() -> bool:
            nonlocal attempts
            attempts += 1
            return self._put(name, data)

        with self._attempting(f"write {name}"):
            # An attempt may have stored the object although it seemed to fail.
            if not self._retrying(put) and (attempts == 1 or self.read(name) != data):
                raise Exists(f"{self}: {name} already exists")
            # Some compatible stores ignore the condition. Sending the same data again detects that harmlessly.
            if not self._checked_exclusion and self._retrying(put):
                with suppress(DestinationError):  # otherwise the next attempt would find the name taken
                    self.delete(name)
                raise Refused(f"{self}: the store ignores If-None-Match: use one with conditional writes")
            self._checked_exclusion = True

    def read(self, name: str, limit: int | None = None) -> bytes:
        def get() -> bytes:
            if limit is None:
                return bytes(self._reader.get(name).bytes())
            return bytes(self._reader.get_range(name, start=0, end=max(limit, 1)))[:limit]

        with self._attempting(f"read {name}"):
            try:
                return self._retrying(get)
            except Failure as failure:
                if failure.code == "InvalidRange":  # the object is empty
                    return b""
                if failure.code == "NoSuchKey":  # a missing bucket has the same status, as has any web server
                    raise Missing(f"{self}: {name} does not exist") from None
                if failure.code == "InvalidObjectState":
                    raise Unreadable(f"{self}: {name} has been moved to an archive storage class") from None
                raise

    def sizes(self) -> dict[str, int]:
        with self._attempting("list the objects"):
            sizes = {} if self._has_malformed_keys else self._list()
            if self._has_malformed_keys:
                sizes = self._list_with_signed_urls()
            return {name: size for name, size in sizes.items() if size}  # consoles create empty objects as folders

    def delete(self, name: str) -> None:
        with self._attempting(f"delete {name}"):
            try:
                self._retrying(lambda: self._reader.delete(name))
            except Failure as failure:
                if failure.code != "NoSuchKey":
                    raise

    def pending_failure(self, min_age_s: float = 0.0) -> str:
        until_s = platform.monotonic_s() - min_age_s
        failures = (failure for since_s, failure in self._failures.copy().values() if since_s <= until_s)
        return next((f"{self}: {failure}" for failure in failures), "")

    @contextmanager
    def _attempting(self, action: str) -> Iterator[None]:
        try:
            yield
        except _ERRORS as error:
            failure = failure_of(error)
            kind = DestinationError if failure.is_transient else Refused
            # The cause is dropped so that no traceback shows it: it can contain session tokens.
            raise kind(f"{self}: cannot {action}: {failure}") from None

    def _retrying(self, request: Callable[[], T]) -> T:
        """Returns the result of the first attempt that succeeds. Raises `Failure`."""
        thread, first_failure_s, delay_s = threading.get_ident(), None, self._retry_s * _FIRST_DELAY_SHARE
        try:
            while True:
                try:
                    result = request()
                except _ERRORS as error:
                    failure, now_s = failure_of(error), platform.monotonic_s()
                    self._has_answered = self._has_answered or bool(failure.status)
                    first_failure_s = first_failure_s or now_s
                    limit_s = self._retry_s * (1 if self._has_answered else _FIRST_CONTACT_SHARE)
                    if not failure.is_transient or now_s - first_failure_s >= limit_s:
                        raise failure from None
                    self._failures[thread] = first_failure_s, failure
                else:
                    self._has_answered = True
                    return result
                time.sleep(random.uniform(delay_s / 2, delay_s))
                delay_s = min(2 * delay_s, self._retry_s * _LONGEST_DELAY_SHARE)
        finally:
            self._failures.pop(thread, None)

    def _open(self, timeouts: ClientConfig, config: S3Config) -> S3Store:
        return S3Store(
            self._bucket,
            prefix=self._prefix or None,
            config={"conditional_put": "etag", "disable_bulk_delete": True, **config},  # some stores lack DeleteObjects
            client_options=self._options | timeouts,
            retry_config={"max_retries": 0, "retry_timeout": timedelta(0), "backoff": {}},
        )

    def _list(self) -> dict[str, int]:
        """Lists the objects with obstore, or sets `_has_malformed_keys`. A failure repeats only one page."""
        sizes: dict[str, int] = {}
        pages = None

        def add_page() -> bool:
            nonlocal pages
            if pages is None:
                is_sorted = list(sizes) == sorted(sizes)  # Amazon's directory buckets list in any order
                pages = self._reader.list(offset=max(sizes) if sizes and is_sorted else None, chunk_size=_PAGE_NAMES)
            try:
                page = next(pages, ())
            except _ERRORS as error:
                pages = None
                if not isinstance(error, InvalidPathError) and "InvalidListResponse" not in str(error):
                    raise
                self._has_malformed_keys = True
                return False
            for entry in page:
                sizes.setdefault(entry["path"], entry["size"])  # obstore also reports `a/`, which follows `a`, as `a`
            return bool(page)

        while self._retrying(add_page):
            pass
        return sizes

    def _list_with_signed_urls(self) -> dict[str, int]:
        prefix = f"{self._prefix}/" if self._prefix else ""
        sizes: dict[str, int] = {}
        token = ""
        while True:
            page, token = self._retrying(partial(self._fetch_page, page_query(prefix, token)))
            sizes |= {key.removeprefix(prefix): size for key, size in page.items()}
            if not token:
                return sizes

    def _fetch_page(self, query: str) -> tuple[dict[str, int], str]:
        # obstore signs only the URLs of objects, which it appends to the endpoint. After `#`, that has no effect.
        an_object = obstore.sign(self._reader, "GET", "x", _SIGNATURE_LIFETIME).partition("?")[0]
        bucket_url = an_object.rsplit("/", len(Path(self._prefix, "x").parts))[0]
        endpoint = f"{bucket_url}?{query}#"
        signer = self._open(
            {}, {"endpoint": endpoint, "aws_endpoint_url_s3": endpoint, "virtual_hosted_style_request": True}
        )
        return fetch_page(obstore.sign(signer, "GET", "x", _SIGNATURE_LIFETIME), _ANSWER_S)

    def _put(self, name: str, data: bytes) -> bool:
        """Makes one attempt to create an object. Returns False if the name is taken."""
        has_checksum = self._sends_checksums
        try:
            self._upload(name, data, has_checksum=has_checksum)
        except _ERRORS as error:
            failure = failure_of(error)
            # 409 normally reports a concurrent request, which may have stored nothing.
            if isinstance(error, AlreadyExistsError) and (failure.status != HTTPStatus.CONFLICT or self._probe(name)):
                return False
            # Object Lock requires a checksum, but some compatible stores reject the header.
            may_be_the_header = failure.status == HTTPStatus.NOT_IMPLEMENTED or "checksum" in str(failure).lower()
            if failure.is_transient or not has_checksum or not may_be_the_header:
                raise
            self._sends_checksums = False
            try:
                return self._put(name, data)
            except _ERRORS:
                self._sends_checksums = True
                raise
        return True

    def _upload(self, name: str, data: bytes, *, has_checksum: bool) -> None:
        """Sends a PUT, with a timeout that grows with its size, because obstore reports no progress."""
        timeout_s = _ANSWER_S
        while timeout_s * _SLOWEST_BYTES_PER_S < len(data):
            timeout_s *= 2
        if (timeout_s, has_checksum) not in self._writers:
            config: S3Config = {"checksum_algorithm": "SHA256"} if has_checksum else {}
            self._writers[timeout_s, has_checksum] = self._open({"timeout": f"{timeout_s}s"}, config)

        def put() -> None:
            self._writers[timeout_s, has_checksum].put(name, data, mode="create", use_multipart=False)

        if timeout_s == _ANSWER_S:
            return put()
        # Probes tell a slow link from a hung store. The first one keeps abandoned uploads from piling up.
        self._probe(name)
        upload = in_background(put)
        while not wait([upload], _PROBE_INTERVAL_S).done:
            self._probe(name)
        return upload.result()

    def _probe(self, name: str) -> bool:
        """Returns whether the store confirms that an object exists. Raises only if the request times out."""
        try:
            self._reader.head(name)
        except _ERRORS as error:
            if is_timeout(error):
                raise
            return False
        return True


def _check_credentials() -> None:
    """Raises ValueError for credentials that cannot work. Without any, obstore asks the EC2 metadata service."""
    if os.environ.get("AWS_SESSION_TOKEN") == "":  # obstore reads the environment itself, and would send an empty token
        del os.environ["AWS_SESSION_TOKEN"]
    for name in (*_KEY_VARIABLES, "AWS_SESSION_TOKEN", "AWS_REGION", "AWS_DEFAULT_REGION"):
        if name in os.environ and not re.fullmatch(r"[!-~]+", os.environ[name]):
            raise ValueError(f"{name} is empty, or has a space, a line break or a non-ASCII character")
    keys = [name for name in _KEY_VARIABLES if name in os.environ]
    if len(keys) == 1:
        raise ValueError(f"only {keys[0]} is set: {SET_KEYS}")
    has_role = any(name in os.environ for name in _ROLE_VARIABLES)
    if not keys and not has_role and os.environ.get("AWS_EC2_METADATA_DISABLED", "").lower() == "true":
        raise ValueError(f"no credentials: {SET_KEYS}")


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
