"""Who waits for replies: each client gets its own, at once or behind what it has asked for before."""

from __future__ import annotations

from collections import deque
from types import SimpleNamespace
from typing import Any, cast

import pytest

from respkv import errors
from respkv.commands.core.fanout import Spread
from respkv.commands.core.table import COMMANDS
from respkv.reply import LongBulk
from respkv.server.clients.connection import Connection
from respkv.server.dispatch.execution import Steps
from respkv.server.dispatch.router import Call, Spanning, has_open_writes
from respkv.server.session.bursts import Burst, Pushed, Singles
from respkv.server.session.session import HEARD, SILENT

OK = bytes(bytearray(b"+OK\r\n"))


def connection_of(**state: Any) -> Any:
    session = SimpleNamespace(protocol=2, muted=state.pop("muted", HEARD))
    return SimpleNamespace(session=session, **state)


def test_the_error_of_a_shard_stands_in_the_places_of_its_keys() -> None:
    other = bytes(bytearray(OK))
    burst = Burst(connection_of(), 0, [OK, other, b":1\r\n", OK], [])
    burst.fail(other, errors.timeout())
    replies = cast("bytes", burst.wire()).split(b"\r\n")
    assert [reply.split()[0] for reply in replies[:-1]] == [b"+OK", b"-TIMEOUT", b":1", b"+OK"]


def test_a_client_that_wants_no_replies_gets_none() -> None:
    assert Burst(connection_of(muted=SILENT), 0, [OK], []).wire() == b""


@pytest.mark.parametrize("fails", [False, True])
def test_lone_commands_are_answered_at_once_or_in_their_turn(fails: bool) -> None:
    finished: list[Any] = []
    server = SimpleNamespace(posted=[], wake=lambda: None, finished=finished.append)
    singles = Singles()
    clients: list[dict[str, Any]] = [
        {}, {"reading": False}, {"closing": True}, {"half_closed": True}, {"others": 1}, {}
    ]  # fmt: skip
    for state in clients:
        client = {"reading": True, "closing": False, "half_closed": False, "server": server, **state}
        others = [Pushed()] * client.pop("others", 0)
        connection = connection_of(waiting=deque(), **client)
        singles.add(connection, [b"SET", b"a", b"b"])
        singles.replies.append(OK)
        connection.waiting += others
    if fails:
        singles.fail(OK, errors.timeout())
    singles.done()
    first, *rest, last = singles.connections
    reply = singles.wire(first)
    assert cast("bytes", reply).startswith(b"-TIMEOUT" if fails else b"+OK\r\n")
    assert server.posted == [(first, reply), (last, reply)]
    assert not first.waiting
    assert not last.waiting
    assert finished == rest
    assert all(connection.waiting[0] is singles for connection in rest)


def test_a_long_reply_to_a_lone_command_leaves_in_parts() -> None:
    finished: list[Any] = []
    server = SimpleNamespace(posted=[], wake=lambda: None, finished=finished.append)
    client = connection_of(waiting=deque(), reading=True, closing=False, half_closed=False, server=server)
    singles = Singles()
    singles.add(client, [b"GETDEL", b"a"])
    singles.replies.append(b"")
    singles.put(0, LongBulk(4, [b"lo", b"ng"]))
    singles.done()
    assert (finished, server.posted) == ([client], [])
    assert b"".join(singles.wire(client)) == b"$4\r\nlong\r\n"  # type: ignore[arg-type]


def test_replies_in_their_turn_leave_no_bytes_open() -> None:
    """A lone command was never counted, and has the size of all that came with it."""
    client: Any = connection_of(open_bytes=10, _running=True, write=lambda _: None, waiting=deque())
    singles = Singles()
    singles.add(client, [b"SET", b"a", bytes(1000)])
    singles.replies.append(OK)
    client.waiting.append(Burst(client, 10, [OK], []))
    Connection.flush(client)
    assert client.open_bytes == 0


def test_what_a_command_that_waits_brings_into_the_log_later_is_open_for_those_behind_it() -> None:
    """A read of MGET or EXEC may have to be answered by an entry, which shows only when the command is under way."""
    connection: Any = SimpleNamespace(waiting=[], session=SimpleNamespace(protocol=2, muted=HEARD))
    mget = COMMANDS[b"MGET"]
    for make in (
        lambda burst: Spanning(Call(connection, burst, 0, []), mget, cast("Spread", None), [(0, []), (1, [])]),
        lambda burst: type("Waiting", (Steps,), {"run": lambda self: iter(())})(Call(connection, burst, 0, []), burst),
    ):
        burst, proposer = Burst(connection, 0, [b""], [[b"MGET"]]), cast("Any", object())
        part = make(burst)
        assert not has_open_writes(connection, burst, proposer)
        part.proposers.append(proposer)
        assert has_open_writes(connection, burst, proposer)
