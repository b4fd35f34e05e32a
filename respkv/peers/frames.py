"""The framing of messages between nodes: encoding and incremental decoding, without I/O.

| bytes | content                                                                             |
| ----- | ----------------------------------------------------------------------------------- |
| 4     | the payload's length, little endian; the top three bits are FRAGMENT, LAST and RAW  |
| 4     | CRC-32 of the payload                                                               |
| ...   | the payload: a MessagePack array of messages (`respkv.peers.codec`)                 |

A message of `LARGE_BYTES` or more is sent as fragments of `FRAGMENT_BYTES`. Each is a frame with FRAGMENT set, and the
last also has LAST. If a message's last field is `Parts`, its other fields are sent first as a MessagePack array, and
the parts follow unencoded in fragments with RAW set. The parts arrive as a list of smaller byte strings and are copied
only once.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from operator import length_hint
from typing import Any

import msgspec

from respkv.fileio.checksum import crc32
from respkv.peers.codec import decode, encode

_HEADER = struct.Struct("<II")
HEADER_BYTES = _HEADER.size
FRAGMENT = 1 << 31
LAST = 1 << 30
RAW = 1 << 29
LENGTH = RAW - 1
FRAGMENT_BYTES = 256 << 10
LARGE_BYTES = 8 << 20
FRAME_BYTES_MAX = 64 << 20
FIRST_FRAME_BYTES_MAX = 4096
MESSAGE_BYTES_MAX = 2 << 30

# The kinds are those of `respkv.server.events.peer_messages`.
_IN_PUSH_ORDER = frozenset((50, 62, 63, 65, 80, 81, 82, 83, 84))  # messages, sequences, term notices and replays
_PUSH_KINDS = _IN_PUSH_ORDER | {54, 55}  # events and invalidations
_AFTER_PUSH_KINDS = _IN_PUSH_ORDER | {52}  # responses
_PUSH_LANE = -1

Message = Any
Lanes = tuple[int | None, ...]
"""A *lane* is a group of messages that keep their order on a link: those of one shard, or those for subscribers."""


class BadFrame(Exception):
    """The received bytes are not a valid frame. The message gives the reason."""


class Parts(list[bytes]):
    """A message's large last field, as a list of byte strings. The receiver may get them split, but never joined."""


def header(payload: bytes | memoryview, flags: int = 0) -> bytes:
    return _HEADER.pack(len(payload) | flags, crc32(payload))


def _lanes(message: Message, push_kinds: frozenset[int]) -> Lanes:
    shard = message[1] if len(message) > 1 else None
    return (shard, _PUSH_LANE) if message[0] in push_kinds else (shard,)


def lanes_held(message: Message) -> Lanes:
    """Returns the lanes that a message holds up while it waits behind a large one, or is large itself."""
    return _lanes(message, _PUSH_KINDS)


def lanes_awaited(message: Message) -> Lanes:
    """Returns the lanes whose earlier messages it must not overtake."""
    return _lanes(message, _AFTER_PUSH_KINDS)


def is_large(message: Message) -> bool:
    """Returns whether a message is sent in fragments, so that other messages can overtake it.

    Only the size of its last field is considered.
    """
    content = message[-1]
    kind = type(content)
    if kind is not list:
        return kind is Parts or (kind is bytes and len(content) >= LARGE_BYTES)
    if content and type(content[0]) is tuple:  # such as log entries, which start with their command
        content = [item[0] if type(item) is tuple else item for item in content]
    return sum(map(length_hint, content)) >= LARGE_BYTES  # unlike `len`, it accepts any reply


def fragments(message: Message) -> Iterator[tuple[memoryview, int]]:
    """Yields the fragments of one message with their flags."""
    raw = message[-1] if isinstance(message[-1], Parts) else []
    parts: list[tuple[bytes, int]] = [(encode([message[:-1] if raw else message]), FRAGMENT)]
    parts += [(part, FRAGMENT | RAW) for part in raw if part]
    for position, (part, flags) in enumerate(parts):
        view = memoryview(part)
        for start in range(0, len(view), FRAGMENT_BYTES):
            last = position == len(parts) - 1 and start + FRAGMENT_BYTES >= len(view)
            yield view[start : start + FRAGMENT_BYTES], flags | (LAST if last else 0)


class FrameReader:
    """Reassembles messages from a byte stream. Call `feed`, then `next` until it returns None.

    `trusted` is false until the peer has identified itself, which it must do in a small frame.
    `before_decoding` is called with the size of a fragmented message, excluding its raw parts.
    """

    def __init__(
        self, message_bytes_max: int = MESSAGE_BYTES_MAX, before_decoding: Callable[[int], None] = lambda _size: None
    ) -> None:
        self._before_decoding = before_decoding
        self.trusted = False
        self._message_bytes_max = message_bytes_max
        self.frame_bytes = 0  # the size of the frame or fragmented message that `next` returned last
        self.unread_bytes = 0
        self._parts: list[bytes] = []
        self._at = 0  # the read offset in the first part
        self._need = HEADER_BYTES
        self._fragments: list[bytes] = []
        self._raw: list[bytes] = []
        self._fragments_bytes = 0

    def feed(self, data: bytes) -> None:
        self._parts.append(data)
        self.unread_bytes += len(data)

    def next(self) -> list[Message] | None:
        """Returns the messages of the next frame or fragment sequence, or None if more bytes are needed. Raises
        BadFrame."""
        while self.unread_bytes >= self._need:
            if len(self._parts) > 1:
                self._join()
            data, at = self._parts[0], self._at
            flags, checksum = _HEADER.unpack_from(data, at)
            length = flags & LENGTH
            if flags > FIRST_FRAME_BYTES_MAX:  # a short frame without flags is always allowed
                self._check(flags, length)
            end = at + HEADER_BYTES + length
            if end > len(data):
                self._need = end - at
                break
            payload = memoryview(data)[at + HEADER_BYTES : end]
            if crc32(payload) != checksum:
                raise BadFrame("a frame has a wrong checksum")
            self._at, self.unread_bytes, self._need = end, len(data) - end, HEADER_BYTES
            if not self.unread_bytes:
                self._parts, self._at = [], 0
            if not flags & FRAGMENT:
                self.frame_bytes = length
                return _messages(payload, [])
            (self._raw if flags & RAW else self._fragments).append(bytes(payload))
            self._fragments_bytes += length
            if flags & LAST:
                return self._reassemble()
        if self._at:
            self._join()
        return None

    def _join(self) -> None:
        """Replaces the parts with one that holds only the unread bytes."""
        self._parts[0] = self._parts[0][self._at :]
        self._parts, self._at = [b"".join(self._parts)], 0

    def _check(self, flags: int, length: int) -> None:
        fragment = flags & FRAGMENT
        if not self.trusted and (length > FIRST_FRAME_BYTES_MAX or fragment):
            raise BadFrame("the first message is too long")
        if length > FRAME_BYTES_MAX or (fragment and self._fragments_bytes + length > self._message_bytes_max):
            raise BadFrame("a message is too long")
        if flags & (LAST | RAW) and not fragment:
            raise BadFrame("a frame has an invalid combination of flags")

    def _reassemble(self) -> list[Message]:
        self._before_decoding(sum(map(len, self._fragments)))
        payload = memoryview(b"".join(self._fragments))
        raw, self.frame_bytes = self._raw, self._fragments_bytes
        self._fragments, self._raw, self._fragments_bytes = [], [], 0
        return _messages(payload, raw)


def _messages(payload: memoryview, raw: list[bytes]) -> list[Message]:
    try:
        messages = decode(payload)
        if raw:
            messages[0].append(raw)
    except (msgspec.DecodeError, ValueError, LookupError, AttributeError, TypeError, RecursionError) as error:
        raise BadFrame(f"a frame is not valid MessagePack: {error}") from None
    if type(messages) is not list:
        raise BadFrame("a frame is not a list of messages")
    return messages
