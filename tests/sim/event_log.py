"""The event log of a simulation: the most recent events with their time and node, and a hash of all events.

Two simulations with the same hash did the same things in the same order, byte for byte.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from typing import Any

from respkv.fileio.checksum import crc32
from respkv.peers.messages import PING
from respkv.raft import messages as raft
from respkv.shard.protocol import messages as shard

EVENTS_KEPT = 3000
_KINDS = {
    value: name
    for module in (raft, shard)
    for name, value in vars(module).items()
    if name.isupper() and isinstance(value, int) and not name.startswith("_") and value <= 60
    if module is raft or name in {"FORWARD", "FORWARDED", "READ", "READ_DONE"}
}


class EventLog:
    """Records events, and formats them only on demand.

    RocksDB writes times and random ids into its files. With that engine, the hash omits the content of messages.
    """

    def __init__(self, now: Callable[[], float], *, hashes_payloads: bool = True) -> None:
        self._hashes_payloads = hashes_payloads
        self.trace = 0
        self.events = 0
        self.counts: Counter[str] = Counter()
        self._now = now
        self._last: deque[tuple[float, str, str, Any]] = deque(maxlen=EVENTS_KEPT)
        self._last_without_messages = self._last.copy()

    def record(self, node: str, what: str, detail: Any = "") -> None:
        """Records an event other than a message."""
        self.counts[what] += 1
        self._add(node, what, detail)
        self._last_without_messages.append(self._last[-1])
        self.trace = crc32(f"{self._now():.9f} {node} {what} {detail}".encode(), self.trace)

    def delivered(self, source: str, target: str, message: Any, payload: bytes) -> None:
        self._add(target, "<- " + source, message)
        payload = payload if self._hashes_payloads else b""
        self.trace = crc32(payload, crc32(f"{self._now():.9f} {source}{target}".encode(), self.trace))

    def _add(self, node: str, what: str, detail: Any) -> None:
        self.events += 1
        self._last.append((self._now(), node, what, detail))

    def last(self, count: int = 150, nodes: str = "", *, messages: bool = True) -> str:
        """Formats the last `count` events, one per line. If `nodes` is given, only the events of those nodes."""
        events = self._last if messages else self._last_without_messages
        chosen = [event for event in events if not nodes or event[1] in nodes or not event[1]]
        return "\n".join(f"{at:10.4f}  {node:3} {what} {_words(detail)}" for at, node, what, detail in chosen[-count:])


def _words(detail: Any) -> str:
    """Formats a message as its kind and an abbreviation of its fields."""
    if not isinstance(detail, list | tuple) or not detail or not isinstance(detail[0], int):
        return str(detail)
    kind, shard, *fields = detail
    if kind == PING:
        return "PING " + " ".join(map(_field, detail[1:]))
    return f"{_KINDS.get(kind, kind)} shard {shard} " + " ".join(map(_field, fields))


def _field(value: Any) -> str:
    if isinstance(value, float):
        return f"{value:.4f}"
    if isinstance(value, bytes):
        return f"({len(value)} bytes)"
    if isinstance(value, list):
        if value and all(map(_is_entry, (value[0], value[-1]))):
            return f"[entries {value[0][1]}..{value[-1][1]}]"
        return f"[{len(value)}: {str(value)[:60]}]" if value else "[]"
    return str(value)


def _is_entry(value: Any) -> bool:
    return isinstance(value, list | tuple) and len(value) == 3 and isinstance(value[0], bytes)
