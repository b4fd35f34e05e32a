"""Reads which slots were *arriving* when a master wrote an RDB file: still moving to it in an atomic slot migration.

The file has the keys that had arrived so far, some of them only in part. Their slots still belonged to another master.
"""

from __future__ import annotations

import re
from typing import Final

from respkv.keyspace.hash_slot import slot_of
from respkv.keyspace.rdb.strings import Reader

VALKEY_OPCODE: Final = 0xF3
REDIS_AUX_FIELD: Final = b"cluster-asm-task"
_REDIS_TASK: Final = re.compile(rb"(?:\w+:){3}import:(?!completed:)[^:]*:(.*)")


class ArrivingSlots:
    def __init__(self) -> None:
        self._ranges: list[range] = []

    def has_key(self, name: bytes) -> bool:
        return bool(self._ranges) and any(slot_of(name) in slots for slots in self._ranges)

    def read_valkey(self, source: Reader) -> None:
        """Reads the name of a migration, the number of its ranges, and the first and last slot of each."""
        source.string()
        self._ranges += [range(source.length(), source.length() + 1) for _ in range(source.length())]

    def read_redis(self, task: bytes) -> None:
        """Reads `id:source:destination:operation:state:first-last first-last`, which is empty without a migration."""
        if match := _REDIS_TASK.fullmatch(task):
            pairs = re.findall(rb"(\d{1,5})-(\d{1,5})", match[1])
            self._ranges += [range(int(first), int(last) + 1) for first, last in pairs]
