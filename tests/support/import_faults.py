"""Injects faults into the connection of an import that runs in the test's process."""

from __future__ import annotations

import hiredis
import pytest

from respkv.admin.transfer.pipeline import Pipeline
from respkv.resp.encoder import encode_commands


def fail_after_sending(monkeypatch: pytest.MonkeyPatch, marker: bytes, failure: BaseException) -> None:
    """Raises `failure` once, when the target has executed the first batch that contains `marker`."""
    send, failures = Pipeline.send, [failure]

    def failing_send(link: Pipeline, data: bytes) -> None:
        send(link, data)
        if marker in data and failures:
            link.send_all([("ECHO", "executed")])
            while link.replies(1) != [b"executed"]:
                pass
            raise failures.pop()

    monkeypatch.setattr(Pipeline, "send", failing_send)


def refuse(monkeypatch: pytest.MonkeyPatch, start: bytes, times: int) -> list[int]:
    """Makes the target answer BUSY to commands that begin with `start`. Returns the refusals that are left."""
    send, left = Pipeline.send, list(range(times))

    def refusing_send(link: Pipeline, data: bytes) -> None:
        reader = hiredis.Reader()
        reader.feed(data)
        while command := reader.gets():
            if left and b" ".join(command).startswith(start):
                left.pop()
                command = [b"EVAL", b"return redis.error_reply('BUSY for now')", b"0"]
            send(link, encode_commands([command]))

    monkeypatch.setattr(Pipeline, "send", refusing_send)
    return left
