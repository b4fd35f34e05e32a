"""Long values, which are never copied as a whole: a plain SET of `LONG_BYTES` or more becomes a `LongPut` run.

The values of all such runs of a batch, in parts, are its *body*. It travels beside the runs, goes into the Raft log and
the Bitcask log in pieces, and is never put together.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from functools import partial
from itertools import chain
from typing import Any

from respkv.net.schema import BadMessage
from respkv.raft.chunking import Body
from respkv.reply import LongBulk
from respkv.shard.protocol.runs import LongPut, Puts, Run
from respkv.storage.batch import Columns
from respkv.storage.record import LongRecord, encode_puts
from respkv.system.threads import Done, Job, Wait

Slices = Generator[Callable[[], None], None, None]
Offload = Callable[[Job, Done], Wait]

LONG_BYTES = 1 << 20
LONG_READ_BYTES = 4 << 20  # from here on a GET is answered piece by piece


def split_columns(slots: list[int], keys: list[bytes], values: list[bytes]) -> tuple[list[Run], list[bytes]]:
    """Plain SETs as runs, the long ones by themselves, and their body."""
    runs: list[Run] = []
    body: list[bytes] = []
    start = 0
    for position, value in enumerate(values):
        if len(value) >= LONG_BYTES:
            runs += _short(slots[start:position], keys[start:position], values[start:position])
            runs.append(LongPut(slots[position], keys[position], len(value)))
            body.append(value)
            start = position + 1
    return runs + _short(slots[start:], keys[start:], values[start:]), body


def _short(slots: list[int], keys: list[bytes], values: list[bytes]) -> list[Run]:
    return [Puts(slots, keys, *encode_puts(keys, values))] if keys else []


def values_of(runs: Iterable[Run], body: Sequence[memoryview]) -> Iterator[list[memoryview]]:
    """The parts of each long value, in order. A part never spans two values.

    Raises:
        ValueError: the body is not that of the runs.
    """
    at = 0
    for run in runs:
        if not isinstance(run, LongPut):
            continue
        start, size = at, 0
        while size < run.value_bytes and at < len(body):
            size += len(body[at])
            at += 1
        if size != run.value_bytes:
            raise ValueError(f"a long value has {size} bytes, not {run.value_bytes}")
        yield list(body[start:at])
    if at != len(body):
        raise ValueError(f"{len(body) - at} parts of a body belong to no value")


def in_pieces(columns: Columns, records: list[bytes | LongRecord]) -> tuple[Columns, Body]:
    """The columns and the body of an entry whose records go into the log in pieces, the short ones first."""
    order = sorted(range(len(records)), key=lambda at: isinstance(records[at], LongRecord))
    buckets, keys = [columns.buckets[at] for at in order], [columns.keys[at] for at in order]
    sizes, fields = [columns.sizes[at] for at in order], [columns.fields[at] for at in order if columns.fields]
    short = b"".join([one for one in records if isinstance(one, bytes)])
    long = [one for one in records if isinstance(one, LongRecord)]
    body = Body([len(short), *chain.from_iterable(one.sizes for one in long)], chain([short], *long))
    return Columns(buckets, keys, sizes, b"", fields), body


class LongApply:
    """Applies long entries, one after the other, in slices that run on another thread.

    Args:
        offload: called as `offload(job, done)`: runs the job in some thread, then calls `done(error or None)` here.
            It returns a function that waits for the end of the job.
        resume: called when `advance` is to be called again.
        fatal: called with what a job raised.
    """

    def __init__(self, offload: Offload, resume: Callable[[], None], fatal: Callable[[BaseException], None]) -> None:
        self._offload = offload
        self._resume = resume
        self._fatal = fatal
        self._slices: Slices | None = None
        self._running = False
        self._wait: Wait

    def advance(self, begin: Callable[[], Slices]) -> bool:
        """Goes on with the entry under way, or with `begin` if there is none. Returns whether it is applied."""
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
            return  # dropped meanwhile
        self._running = False
        if error is not None:
            self._fatal(error)
        else:
            self._resume()

    def drop(self) -> None:
        """Ends what is being written: the files are about to be closed."""
        if self._running:
            self._wait()
        self._slices = None
        self._running = False


def run_here(job: Job, done: Done) -> Wait:
    """An `Offload` that uses no thread."""
    job()
    done(None)
    return lambda: None


def hand_out(values: list[Any], parts: list[bytes]) -> None:
    """Gives the long values among `values`, which have travelled without them, their parts.

    Raises:
        BadMessage: a part belongs to two of them.
    """
    at = 0
    for value in values:
        if isinstance(value, LongBulk):
            size = 0
            while size < value.value_bytes and at < len(parts):
                value.parts.append(parts[at])
                size += len(parts[at])
                at += 1
            if size != value.value_bytes:
                raise BadMessage("Outcome: a long value and its parts differ")
