"""The state machine accepts forwarded reads only if they are data commands with a valid number of arguments."""

from __future__ import annotations

import pytest

from respkv.shard.state.machine import Machine


@pytest.mark.parametrize("args", [[b"GET", b"k"], [b"OBJECT", b"ENCODING", b"k"], [b"MEMORY", b"USAGE", b"k"]])
def test_valid_reads_are_accepted(args: list[bytes]) -> None:
    assert Machine.can_read(args)


@pytest.mark.parametrize(
    "args",
    [[b"GET"], [b"SET", b"k", b"v"], [b"OBJECT", b"NONE", b"k"], [b"PING"], [b"NO"], [b"OBJECT", b"HELP"]],
)
def test_anything_but_a_data_read_is_rejected(args: list[bytes]) -> None:
    assert not Machine.can_read(args)
