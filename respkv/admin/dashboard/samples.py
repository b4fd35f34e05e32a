"""Shares the samples of the cluster among the dashboard's visitors.

A sample takes seconds while a node does not respond. Visitors with the same login therefore wait for the same sample,
and others for their turn. No sample is kept once it is finished, so none outlives a change of permissions.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Any

from respkv.admin.client import Address
from respkv.admin.concurrency import SAMPLES_MAX

Sample = dict[str, Any]


class TooManyVisitors(Exception):
    """More requests wait for a sample than the limit allows."""


class SharedSamples:
    """Calls `take` for up to `SAMPLES_MAX` logins at a time. `visitors_max` returns how many requests may wait."""

    def __init__(self, take: Callable[[Sequence[Address]], Sample], visitors_max: Callable[[], int]) -> None:
        self._take = take
        self._visitors_max = visitors_max
        self._turns = threading.Semaphore(SAMPLES_MAX)
        self._lock = threading.Lock()  # guards the next two
        self._visitors = 0
        self._unfinished: dict[tuple[Address, ...], Future[Sample]] = {}

    def get(self, addresses: tuple[Address, ...]) -> Sample:
        """Returns a sample through `addresses`, which hold the login. Do not modify it. Raises TooManyVisitors."""
        own: Future[Sample] = Future()
        with self._lock:
            if self._visitors >= self._visitors_max():
                raise TooManyVisitors
            self._visitors += 1
            shared = self._unfinished.setdefault(addresses, own)
        try:
            if shared is own:
                try:
                    with self._turns:
                        own.set_result(self._take(addresses))
                except Exception as error:  # noqa: BLE001 - the other visitors must not wait for ever
                    own.set_exception(error)
            return shared.result()
        finally:
            with self._lock:
                self._visitors -= 1
                if shared is own:
                    del self._unfinished[addresses]
