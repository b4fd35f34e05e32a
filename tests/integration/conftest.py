"""Fixtures for the tests of one real node. The tests of a file share it, so they restore the options they change."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.running import respkv
from tests.support.wire import Wire


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    with respkv(tmp_path_factory.mktemp("node")) as port:
        yield port


@pytest.fixture
def wire(port: int) -> Iterator[Wire]:
    with Wire(port) as wire:
        wire("FLUSHALL")
        yield wire
