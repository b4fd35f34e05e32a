"""The buffer of a replication stream can go back to where a failover forks its history."""

from __future__ import annotations

import pytest

from respkv.admin.transfer.live import buffer


@pytest.fixture
def stream(monkeypatch):
    monkeypatch.setattr(buffer, "_TRUNCATE_BYTES", 8)
    monkeypatch.setattr(buffer, "_KEPT_BYTES", 4)
    stream = buffer.StreamBuffer(100)
    stream.append(b"0123456789")
    yield stream
    stream.close()


def test_bytes_that_were_not_taken_are_cut_without_a_trace(stream):
    assert stream.cut(103)
    stream.append(b"new")
    assert (stream.take(), stream.end, stream.discarded) == (b"012new", 106, b"")


def test_taken_bytes_are_reported_before_those_of_the_new_history(stream):
    assert (stream.take(), stream.take()) == (b"0123456789", b"")  # the second call truncates the file
    assert (stream.cut(105), stream.cut(107)) == (False, True)
    stream.append(b"new")
    assert (stream.take(), stream.take_discarded(), stream.take()) == (b"", (b"789", 107), b"new")
