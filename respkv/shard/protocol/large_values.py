"""Handles large values without ever copying one as a whole.

A plain SET of `large_value_bytes` or more becomes a `LargePut` run of its own. The values of all such runs in a batch
are the *batch body*, which is a list of byte strings, its parts. The body travels next to the runs and is written to
the Raft log and to storage piece by piece. A log entry with such a body is a *chunked entry*.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from functools import partial
from itertools import chain
from typing import Any

from respkv.net.schema import BadMessage
from respkv.raft.chunking import Body
from respkv.replies.reply import LargeBulk
from respkv.shard.protocol.runs import LargePut, Puts, Run
from respkv.storage.batch import Columns
from respkv.storage.record import LargeRecord, encode_puts
from respkv.system.threads import Done, Job, Wait

Slices = Generator[Callable[[], None], None, None]
Offload = Callable[[Job, Done], Wait]

LARGE_READ_TIMES = 4  # a GET of a value of at least this multiple of `large_value_bytes` is answered in pieces


def split_columns(
    slots: list[int], keys: list[bytes], values: list[bytes], large_bytes: int
) -> tuple[list[Run], list[bytes]]:
    """Converts plain SETs to runs, with a separate run for each large value. Returns the runs and their body.

    The lists are parallel, with the hash slot, key and value of each SET. A large value has at least `large_bytes`.
    """
    runs: list[Run] = []
    body: list[bytes] = []
    start = 0
    for position, value in enumerate(values):
        if len(value) >= large_bytes:
            runs += _small_puts(slots[start:position], keys[start:position], values[start:position])
            runs.append(LargePut(slots[position], keys[position], len(value)))
            body.append(value)
            start = position + 1
    return runs + _small_puts(slots[start:], keys[start:], values[start:]), body


def _small_puts(slots: list[int], keys: list[bytes], values: list[bytes]) -> list[Run]:
    return [Puts(slots, keys, *encode_puts(keys, values))] if keys else []


def values_of(runs: Iterable[Run], body: Sequence[memoryview]) -> Iterator[list[memoryview]]:
    """Yields the parts of each large value, in order. A part never spans two values.

    Raises:
        ValueError: the body does not match the runs.
    """
    at = 0
    for run in runs:
        if not isinstance(run, LargePut):
            continue
        start, size = at, 0
        while size < run.value_bytes and at < len(body):
            size += len(body[at])
            at += 1
        if size != run.value_bytes:
            raise ValueError(f"a large value has {size} bytes instead of {run.value_bytes}")
        yield list(body[start:at])
    if at != len(body):
        raise ValueError(f"{len(body) - at} parts of a body belong to no value")


def in_chunks(columns: Columns, records: list[bytes | LargeRecord]) -> tuple[Columns, Body]:
    """Splits storage records into the metadata and the body of a chunked entry.

    `columns` has the records' keys, sizes and other metadata as parallel lists. Both results are reordered so that the
    small records precede the large ones.
    """
    if LargeRecord not in set(map(type, records)):
        short = b"".join(records)  # type: ignore[arg-type]  # all are bytes
        return columns, Body([len(short)], [short])
    order = sorted(range(len(records)), key=lambda at: isinstance(records[at], LargeRecord))
    buckets, keys = [columns.buckets[at] for at in order], [columns.keys[at] for at in order]
    sizes, fields = [columns.sizes[at] for at in order], [columns.fields[at] for at in order if columns.fields]
    short = b"".join([one for one in records if isinstance(one, bytes)])
    large = [one for one in records if isinstance(one, LargeRecord)]
    body = Body([len(short), *chain.from_iterable(one.sizes for one in large)], chain([short], *large))
    return Columns(buckets, keys, sizes, b"", fields), body


class ChunkedApplier:
    """Applies chunked entries one at a time. Each is written in slices, by jobs that run on another thread.

    Args:
        offload: `offload(job, done)` runs the job on a thread, and then calls `done(error or None)` on the event loop.
            It returns a function that waits for the job to finish.
        resume: called when `advance` should be called again.
        fatal: called with the exception if a job fails.
    """

    def __init__(self, offload: Offload, resume: Callable[[], None], fatal: Callable[[BaseException], None]) -> None:
        self._offload = offload
        self._resume = resume
        self._fatal = fatal
        self._slices: Slices | None = None
        self._running = False
        self._wait: Wait

    def advance(self, begin: Callable[[], Slices]) -> bool:
        """Continues the current entry, or starts one. Returns whether the entry is fully applied.

        To start an entry, it calls `begin`, which returns a generator of the entry's slices.
        """
        slices = self._slices
        if slices is None:
            slices = self._slices = begin()
        while not self._running:
            try:
                job = next(slices)
            except StopIteration:
                self._slices = None
                return True
            self._running = True
            self._wait = self._offload(job, partial(self._done, slices))
        return False

    def _done(self, slices: Slices, error: BaseException | None) -> None:
        if slices is not self._slices:
            return  # `drop` was called meanwhile
        self._running = False
        if error is not None:
            self._fatal(error)
        else:
            self._resume()

    def drop(self) -> None:
        """Waits for the running slice and abandons the entry, because the shard's data files are about to be closed."""
        if self._running:
            self._wait()
        self._slices = None
        self._running = False


def attach_parts(values: list[Any], parts: list[bytes]) -> None:
    """Fills in the large values among the replies `values`, whose bytes the leader sent separately as `parts`.

    Raises:
        BadMessage: the parts do not line up with the values.
    """
    at = 0
    for value in values:
        if isinstance(value, LargeBulk):
            size = 0
            while size < value.value_bytes and at < len(parts):
                value.parts.append(parts[at])
                size += len(parts[at])
                at += 1
            if size != value.value_bytes:
                raise BadMessage("Outcome: the parts do not add up to the size of a large value")
