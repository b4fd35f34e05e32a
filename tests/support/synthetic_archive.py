"""The archive of a busy cluster, without its data, at a destination that counts requests as S3 would."""

from __future__ import annotations

import time
from dataclasses import dataclass, field

from respkv.admin.backup.objects import LABEL, Archive, BaseIndex, Flush, Label, LogHeader, index_name, log_name
from tests.support.memory_destination import MemoryDestination

SECOND = 1_000_000
DAY_S = 86_400
END_US = 30 * DAY_S * SECOND
FLUSH_US = END_US - 3600 * SECOND
OBJECT_S = 64  # a busy archive's objects are too large for the second merge
BASE_EVERY = 50  # log objects
NAMES_PER_REQUEST = 1000


@dataclass(repr=False)
class CountingDestination(MemoryDestination):
    """`requests` has the name of each object that was read, and `LIST` for each page of a listing."""

    latency_s: float = 0.0
    requests: list[str] = field(default_factory=list)

    def _request(self, name: str) -> None:
        self.requests.append(name)
        time.sleep(self.latency_s)

    def read(self, name: str, limit: int | None = None) -> bytes:
        self._request(name)
        return super().read(name, limit)

    def sizes(self) -> dict[str, int]:
        for _ in range(0, len(self.objects), NAMES_PER_REQUEST):
            self._request("LIST")
        return super().sizes()


def synthetic_archive(days: int) -> CountingDestination:
    """Returns one timeline that ends at `END_US`, with a flush at `FLUSH_US` and at the same time on earlier days."""
    archive, count = Archive(destination := CountingDestination()), days * DAY_S // OBJECT_S
    archive.write(LABEL, Label("id", "history"))
    for number in range(1, count + 1):
        until_us = END_US - (count - number) * OBJECT_S * SECOND
        if number % BASE_EVERY == 1:
            archive.write(index_name(1, number), BaseIndex(from_us=until_us, shards={}))
        since_flush_us = (until_us - FLUSH_US) % (DAY_S * SECOND)
        flushes = (Flush(until_us - since_flush_us, None),) * (since_flush_us < OBJECT_S * SECOND)
        header = LogHeader(history="history", until_us=until_us, cursors={}, flushes=flushes)
        archive.write_log(log_name(1, number, number), header, [])
    return destination
