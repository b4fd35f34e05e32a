"""The interface of a destination. Object names are relative paths with `/` as the separator."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from threading import Thread
from typing import Protocol, TypeVar

T = TypeVar("T")


class DestinationError(Exception):
    """The destination is unreachable, is full or refuses the request. The message is one line that names it."""


class Refused(DestinationError):
    """The request cannot succeed if it is repeated: it is denied, invalid or unsupported, or the bucket is missing."""


class Missing(DestinationError):
    """The object does not exist."""


class Unreadable(DestinationError):
    """The destination works, but cannot return this object, as when its disk blocks are damaged."""


class Exists(DestinationError):
    """The object already exists."""


class Destination(Protocol):
    """A store of immutable objects. Any thread may call any method, which may raise `DestinationError`.

    `str` gives its name for messages, without credentials.
    """

    def create(self, name: str, data: bytes) -> None:
        """Stores a new object atomically and durably. Raises `Exists` if the name is taken, and changes nothing."""

    def read(self, name: str, limit: int | None = None) -> bytes:
        """Returns an object, or at most its first `limit` bytes. Raises `Missing` and `Unreadable`."""

    def sizes(self) -> dict[str, int]:
        """Returns the size of every object, by name. It may omit those that are empty or not part of an archive."""

    def delete(self, name: str) -> None:
        """Deletes an object, if it exists."""

    def pending_failure(self, min_age_s: float = 0.0) -> str:
        """Returns the latest error of a request that is still being retried, or "" if there is none. It never raises.

        Only requests whose first failure was at least `min_age_s` ago count.
        """


def in_background(request: Callable[[], T]) -> Future[T]:
    """Runs `request` on a thread that, unlike an executor's, does not delay the exit of the process."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(request())
        except BaseException as error:  # noqa: BLE001 - the caller raises it
            future.set_exception(error)

    Thread(target=run, name="destination-request", daemon=True).start()
    return future
