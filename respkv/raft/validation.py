"""Validates a decoded Raft message and converts it to its type from `respkv.raft.messages`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import msgspec

from respkv.net.schema import BadMessage
from respkv.raft import messages
from respkv.raft.configuration import CONFIGURATION, Configuration
from respkv.raft.messages import Message

SHAPES: Final[dict[int, type[Message]]] = {
    messages.APPEND: messages.Append,
    messages.ACK: messages.Ack,
    messages.VOTE: messages.Vote,
    messages.VOTED: messages.Voted,
    messages.PREVOTE: messages.Prevote,
    messages.PREVOTED: messages.Prevoted,
    messages.TIMEOUT_NOW: messages.TimeoutNow,
    messages.STOPPING: messages.Stopping,
    messages.SNAPSHOT_BEGIN: messages.SnapshotBegin,
    messages.SNAPSHOT_CHUNK: messages.SnapshotChunk,
    messages.SNAPSHOT_END: messages.SnapshotEnd,
    messages.SNAPSHOT_ACK: messages.SnapshotAck,
    messages.INTRODUCE: messages.Introduce,
    messages.INTRODUCED: messages.Introduced,
    messages.EXTEND_TIMEOUT: messages.ExtendTimeout,
    messages.INVITATION: messages.Invitation,
    messages.DISMISSAL: messages.Dismissal,
}

_BYTES: Final = (bytes,)


def check(fields: Sequence[Any]) -> Message:
    """Converts `fields`, which start with an integer message kind, to a message. Raises BadMessage if invalid."""
    shape = SHAPES.get(fields[0])
    if shape is None:
        raise BadMessage(f"unknown kind {fields[0]}")
    try:
        message: Message = msgspec.convert(fields, shape, builtin_types=_BYTES)
    except (msgspec.ValidationError, RecursionError) as error:
        raise BadMessage(f"{shape.__name__}: {error}") from None
    if message.kind == messages.APPEND:
        _check_entries(message)
    elif message.kind == messages.SNAPSHOT_BEGIN and len(dict(message.files)) != len(message.files):
        raise BadMessage("SnapshotBegin: a file is listed twice")
    return message


def check_configuration(command: bytes, index: int) -> None:
    """Raises BadMessage if `command`, that of the configuration entry `index`, is invalid."""
    try:
        Configuration.from_entry(command)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise BadMessage(f"configuration entry {index}: {error}") from None


def _check_entries(append: messages.Append) -> None:
    """Requires consecutive indexes after `prev_index`, and terms that never decrease or exceed the sender's."""
    last_index, last_term = append.prev_index, append.prev_term
    for command, index, term in append.entries:
        last_index += 1
        if index != last_index or term < last_term:
            raise BadMessage(f"Append: entry {index} of term {term} at index {last_index} after term {last_term}")
        if command[0] == CONFIGURATION:
            check_configuration(command, index)
        last_term = term
    if last_term > append.term:
        raise BadMessage(f"Append: an entry of term {last_term} from a leader of term {append.term}")
