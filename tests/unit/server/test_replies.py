"""Each client gets its own replies, either immediately or after the replies to its earlier commands."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import pytest

from respkv.commands.core.table import COMMANDS
from respkv.replies import errors
from respkv.replies.reply import LargeBulk
from respkv.resp.limits import Limits
from respkv.server.clients.batches import CrossClientBatch, PipelineBatch
from respkv.server.clients.connection import Connection
from respkv.server.clients.flow_control import BUSY, HELD, READ_AHEAD_BYTES, YIELDED
from respkv.server.clients.reply_writer import ReplyWriter
from respkv.server.dispatch.multi_step import MultiStepCall
from respkv.server.dispatch.shards import has_writes_in_flight
from respkv.server.session.session import REPLY_OFF

OK = bytes(bytearray(b"+OK\r\n"))


@pytest.fixture
def writer() -> ReplyWriter:
    return ReplyWriter(SimpleNamespace(writes=0), wake=lambda: None)


def connect(writer: ReplyWriter) -> Any:
    """Returns a connection with a mock transport and a mock executor that executes everything it is given."""
    executor = Mock(**{"execute_backlog.return_value": [], "is_congested.return_value": False})
    connection = Connection(
        executor=executor,
        writer=writer,
        registry=Mock(slow_path_reasons=0),
        access=Mock(open=True),
        limits=Limits(),
        cluster_view=False,
    )
    connection.transport = connection.flow.transport = Mock()
    return connection


def test_a_shard_error_replaces_only_that_shards_provisional_replies(writer: ReplyWriter) -> None:
    other, client = bytes(bytearray(OK)), connect(writer)
    batch = PipelineBatch(client, 0, [OK, other, b":1\r\n", OK], [])
    batch.fail(other, errors.timeout())
    replies = cast("bytes", batch.encoded_for(client)).split(b"\r\n")
    assert [reply.split()[0] for reply in replies[:-1]] == [b"+OK", b"-TIMEOUT", b":1", b"+OK"]


def test_client_reply_off_suppresses_replies(writer: ReplyWriter) -> None:
    client = connect(writer)
    client.session.reply_mode = REPLY_OFF
    assert PipelineBatch(client, 0, [OK], []).encoded_for(client) == b""


@pytest.mark.parametrize("fails", [False, True])
def test_a_cross_client_batch_replies_directly_only_to_idle_clients(writer: ReplyWriter, fails: bool) -> None:
    batch = CrossClientBatch()
    for _ in range(6):
        batch.add(connect(writer), [b"SET", b"a", b"b"], [b"SET", b"a", b"b"])
        batch.replies.append(OK)
    first, paused, closing, half_closed, subscriber, last = batch.connections
    paused.flow.pause(BUSY)
    closing.closing = half_closed.half_closed = True
    subscriber.push(b"message")
    if fails:
        batch.fail(OK, errors.timeout())
    batch.done()
    reply = batch.encoded_for(first)
    assert cast("bytes", reply).startswith(b"-TIMEOUT" if fails else b"+OK\r\n")
    assert writer.queued == [(first, reply), (last, reply)]
    assert not first.reply_queue
    assert not last.reply_queue
    for connection in (paused, closing, half_closed, subscriber):
        assert connection.flush_scheduled
        assert connection.reply_queue[0] is batch


def test_a_large_reply_to_an_unpipelined_command_is_written_in_chunks(writer: ReplyWriter) -> None:
    client, batch = connect(writer), CrossClientBatch()
    batch.add(client, [b"GETDEL", b"a"], [b"GETDEL", b"a"])
    batch.replies.append(b"")
    batch.put(0, LargeBulk(4, [b"lo", b"ng"]))
    batch.done()
    assert (client.flush_scheduled, writer.queued) == (True, [])
    assert b"".join(batch.encoded_for(client)) == b"$4\r\nlong\r\n"  # type: ignore[arg-type]


def test_a_flush_brings_the_bytes_in_flight_back_to_zero(writer: ReplyWriter) -> None:
    """A cross-client batch holds other clients' commands, so its size is not charged to this client."""
    client, batch = connect(writer), CrossClientBatch()
    batch.add(client, [b"SET", b"a", bytes(1000)], [b"SET", b"a", bytes(1000)])
    batch.replies.append(OK)
    client.reply_queue.add(PipelineBatch(client, 10, [OK], []))
    client.flush()
    assert (client.reply_queue.command_bytes, writer.queued) == (0, [(client, OK + OK)])


def test_later_reads_wait_for_a_log_entry_of_a_multi_step_command(writer: ReplyWriter) -> None:
    """A read by MGET or EXEC may turn out to need a log entry only after the command has been submitted."""
    client, unused, handle = connect(writer), cast("Any", None), cast("Any", object())
    batch, callers = PipelineBatch(client, 0, [b""], [[b"MGET"]]), []
    call = MultiStepCall(COMMANDS[b"MGET"], [], client, batch, 0, router=unused, gate=unused, shard_of_slot=())
    call.gather([(lambda caller, *_: callers.append(caller), [])])(lambda _replies: None)
    assert not has_writes_in_flight(client, batch, handle)
    callers[0].handles.append(handle)
    assert has_writes_in_flight(client, batch, handle)


def test_the_backlog_runs_only_after_every_wait_for_the_node_has_ended(writer: ReplyWriter) -> None:
    client = connect(writer)
    for reason in (HELD, YIELDED):
        client.flow.pause(reason)
    client.submit([[b"PING"]], 14)
    client.resume(HELD)
    client.executor.execute_backlog.assert_not_called()
    client.resume(YIELDED)
    client.executor.execute_backlog.assert_called_once_with(client, [[b"PING"]], 0)
    assert client.flow.reasons == 0


def test_a_paused_client_is_read_up_to_its_allowance(writer: ReplyWriter) -> None:
    client = connect(writer)
    client.transport.is_closing.return_value = False
    client.flow.pause(HELD)
    client.keep(bytes(READ_AHEAD_BYTES - 1), 0.0)
    client.transport.pause_reading.assert_not_called()
    client.keep(b"x", 0.0)
    client.transport.pause_reading.assert_called_once()
    client.flow.take_piece()
    client.transport.resume_reading.assert_called_once()
