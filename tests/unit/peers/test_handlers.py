"""Routing of peer messages by kind."""

from __future__ import annotations

from typing import Any

import pytest

from respkv.net.schema import BadMessage
from respkv.peers.handlers import HandlerRegistry


def test_a_message_reaches_only_the_handler_of_its_kind() -> None:
    calls: list[Any] = []
    registry = HandlerRegistry(range(2))
    registry.register([1, 2], lambda peer, message: calls.append(("first", peer, message)))
    registry.register([3], lambda peer, message: calls.append(("second", peer, message)))
    registry.dispatch("n2", [3, 1, "field"])
    assert calls == [("second", "n2", [3, 1, "field"])]


@pytest.mark.parametrize("message", [[4, 0], [-1, 0], [1], [4, 2], [1, 1 << 16], [1, -1], [1, "0"], [1, True]])
def test_an_unknown_kind_or_invalid_shard_is_a_bad_message(message: list[Any]) -> None:
    registry = HandlerRegistry(range(2))
    registry.register([1], lambda peer, message: pytest.fail("the handler was called"))
    with pytest.raises(BadMessage):
        registry.dispatch("n2", message)


def test_a_kind_cannot_have_two_handlers() -> None:
    registry = HandlerRegistry(range(1))
    registry.register([1], print)
    with pytest.raises(ValueError, match="kind 1 already has a handler"):
        registry.register([1], print)


def test_a_message_is_dropped_until_its_shard_is_known() -> None:
    shards: list[object] = ["shard 0"]
    calls: list[Any] = []
    registry = HandlerRegistry(shards)
    registry.register([1], lambda peer, message: calls.append(message))
    registry.dispatch("n2", [1, 1, "early"])
    shards.append("shard 1")
    registry.dispatch("n2", [1, 1, "late"])
    assert calls == [[1, 1, "late"]]
