"""What a data command may know besides the data: limits, randomness, and who runs scripts."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final, Protocol

if TYPE_CHECKING:
    from respkv.keyspace.db import Db
    from respkv.reply import Reply


class Libraries(Protocol):
    """What FUNCTION needs of the shard: see `respkv.shard.state.libraries`."""

    @property
    def by_name(self) -> dict[bytes, Any]: ...

    @property
    def functions(self) -> dict[bytes, Any]: ...

    def load(self, code: bytes, *, replace: bool) -> bytes: ...

    def delete(self, name: bytes) -> None: ...

    def flush(self) -> None: ...

    def dump(self) -> bytes: ...

    def restore(self, payload: bytes, policy: bytes) -> None: ...


class Running(Protocol):
    """The script that the shard is running."""

    name: bytes

    @property
    def command(self) -> list[bytes]: ...

    @property
    def seconds(self) -> float: ...


class Scripts(Protocol):
    """What EVAL, FCALL and SCRIPT need of the shard: see `respkv.shard.state.scripts`."""

    @property
    def libraries(self) -> Libraries: ...

    @property
    def running(self) -> Running | None: ...

    def kill(self, *, is_function: bool) -> None: ...

    def compile(self, body: bytes) -> bytes: ...

    def add(self, body: bytes, *, tells: bool = False) -> bytes: ...

    def knows(self, sha: bytes) -> bool: ...

    def find(self, sha: bytes) -> bytes: ...

    def text(self, sha: bytes) -> bytes: ...

    def forget(self) -> None: ...

    def run(self, db: Db, sha: bytes, keys: Sequence[bytes], args: Sequence[bytes], *, reads: bool) -> Reply: ...

    def call(self, db: Db, name: bytes, keys: Sequence[bytes], args: Sequence[bytes], *, reads: bool) -> Reply: ...


VALUE_BYTES_MAX: Final = 512 << 20


class Context:
    """The surroundings of the commands of one shard.

    `value_bytes_max` limits what APPEND and the like may build. It is the same on all nodes, whatever
    `proto-max-bulk-len` says: a value that one leader has made, the next one must be able to change.
    """

    __slots__ = ("rng", "scripts", "value_bytes_max")
    scripts: Scripts

    def __init__(self, seed: int = 0, value_bytes_max: int = VALUE_BYTES_MAX) -> None:
        self.value_bytes_max = value_bytes_max
        self.rng = random.Random(seed)
