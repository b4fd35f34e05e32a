"""The table of internal operations, and the wire encoding of operations and peer messages."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from respkv.peers import codec
from respkv.shard.protocol import messages
from respkv.shard.protocol.blocking import Block, Withdraw
from respkv.shard.protocol.operations import OPERATIONS
from tests.support.one_leader import leading


def test_every_operation_has_a_handler(tmp_path: Path) -> None:
    with leading(tmp_path) as leader:
        assert leader.machine._executor._handlers.keys() == OPERATIONS.keys()


@pytest.mark.parametrize(
    ("operation", "args"),
    [
        (Block("n2", 7, 1000, -1, [b"BLPOP", b"k", b"0"]), b"\0block n2 7 1000 -1 BLPOP k 0".split()),
        (Withdraw("n2", 7, 12), b"\0withdraw n2 7 12".split()),
    ],
)
def test_operations_keep_the_released_encoding(operation: Block | Withdraw, args: list[bytes]) -> None:
    assert operation.encode() == args
    assert type(operation).decode(args) == operation


@pytest.mark.parametrize(
    ("message", "wire"),
    [
        (messages.Forward(1, 7, 3, b"runs"), [20, 1, 7, 3, b"runs"]),
        (messages.ForwardResponse(1, 7, messages.APPLIED, [b"v"]), [21, 1, 7, 0, [b"v"]]),
        (messages.ReadRequest(1, 7, 3, [[b"GET", b"k"]]), [22, 1, 7, 3, [[b"GET", b"k"]]]),
        (messages.ReadResponse(1, 7, messages.REFUSED, None), [23, 1, 7, 1, None]),
        (messages.ForwardLarge(1, 7, 3, b"runs", [b"body"]), [24, 1, 7, 3, b"runs", [b"body"]]),
        (messages.Forward(1, 7, 3, b"runs", 5), [20, 1, 7, 3, b"runs", 5]),
        (messages.ReadRequest(1, 7, 3, [[b"GET", b"k"]], 5), [22, 1, 7, 3, [[b"GET", b"k"]], 5]),
        (messages.ForwardLarge(1, 7, 3, b"runs", [b"body"], 5), [24, 1, 7, 3, b"runs", [b"body"], 5]),
        (messages.Delayed(1, 7, 100), [25, 1, 7, 100]),
        (messages.MayOvertake(1, 7, [5, 6]), [89, 1, 7, [5, 6]]),
        (messages.Vouch(1, 7, 5), [19, 1, 7, 5]),
        (messages.ClientServed(1, 7, b"v"), [26, 1, 7, b"v"]),
    ],
)
def test_messages_keep_the_released_encoding(message: messages.Message, wire: list[Any]) -> None:
    assert codec.encode(message.wire()) == codec.encode(wire)
    assert messages.parse(wire) == message
