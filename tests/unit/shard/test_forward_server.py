"""The leader's responses to forwarded requests."""

from __future__ import annotations

from typing import Any
from unittest.mock import MagicMock

import pytest

from respkv.constants.tunables import DEFAULT_TUNABLES
from respkv.replies.reply import LargeBulk
from respkv.shard.pipeline.batching.backlog import Backlog
from respkv.shard.pipeline.forwarding.forward_server import Forwarded, Responder
from respkv.shard.protocol.messages import (
    FAILED,
    FORWARDED,
    READ_DONE,
    REFUSED,
    ForwardResponse,
    ReadResponse,
    Response,
)


@pytest.mark.parametrize(
    ("kind", "reported"),
    [(ForwardResponse, (FORWARDED, 0, 7, FAILED, "error")), (ReadResponse, (READ_DONE, 0, 7, REFUSED, ("b", 3)))],
    ids=["writes", "reads"],
)
def test_a_failure_response_carries_no_parts_of_large_values(kind: type[Response], reported: tuple[Any, ...]) -> None:
    leadership, send = MagicMock(shard=0), MagicMock()
    leadership.leader.return_value = ("b", 3)
    part = Forwarded(Responder(leadership, Backlog(), send, DEFAULT_TUNABLES, MagicMock()), "c", kind, 7, 2)
    part.put(0, LargeBulk(5, [b"value"]))
    part.fail(b"", "error")  # type: ignore[arg-type]
    part.done()
    send.assert_called_once_with("c", reported)
