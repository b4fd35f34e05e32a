"""What a command sees of an index."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import msgspec

if TYPE_CHECKING:
    from pyroaring import BitMap

    from respkv.keyspace.suspension import Check
    from respkv.search.index import Index


class View(msgspec.Struct, frozen=True):
    """An index that holds every write before the command, and does not change until the command ends.

    Attributes:
        visible: the numbers of the documents that the shard owns and that have not expired. Do not modify it.
        content: returns the content of the visible document with the given key. Do not modify it.
        check: suspends a slow command, and raises once it has exceeded its time limit.
        is_only_shard: whether the reply is built from this shard's result alone.
        may_repeat: whether the client's node can send the request again, which it cannot for a blocking query.
        version: two views have the same only if no document, definition or slot has changed between them.
        in_windows: iterates over document numbers, so that `content` fetches their documents together.
        before_slow_work: moves a query to the background at once, if it would get there after a brief attempt.
    """

    index: Index
    visible: BitMap
    content: Callable[[bytes], Any]
    check: Check
    is_only_shard: bool = False
    may_repeat: bool = False
    version: int = 0
    in_windows: Callable[[Sequence[int]], Iterator[int]] = iter
    before_slow_work: Check = lambda: None


@dataclass(frozen=True, slots=True)
class Status:
    """The state of an index on one replica.

    Attributes:
        documents: the number of visible documents, or during a build, of those indexed so far.
        progress: the part of the build that is done. It is 1 only after its end.
        failures: the number of documents that cannot be indexed.
        last_failure: the key of the latest such document, and the reason.
    """

    index: Index
    documents: int
    progress: float
    failures: int
    last_failure: tuple[bytes, str] | None
