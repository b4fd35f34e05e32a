"""Divides and joins the batches of this node's clients, so that their parts can have separate outcomes.

A plain SET that moves to another batch becomes an ordinary command. Each caller afterwards waits only for the batches
that hold its commands. The sum of the batches' sizes stays the same.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import NamedTuple

from msgspec.structs import replace

from respkv.shard.pipeline.batching.batcher import NO_OK, ClientBatch
from respkv.shard.pipeline.callers import Caller, finish
from respkv.shard.protocol.runs import Ops, Puts


class Item(NamedTuple):
    """One command of a batch, with the destination of its reply."""

    caller: Caller
    token: int
    args: list[bytes]


def items_of(batch: ClientBatch) -> list[Item]:
    """Returns the commands of a batch in their order, including its plain SETs."""
    sinks, plain = iter(batch.sinks), _plain_items(batch)
    items: list[Item] = []
    for run in batch.runs:
        if type(run) is Ops:
            items += [Item(*next(sinks), args) for args in run.commands]
        else:
            items += islice(plain, len(run.keys) if type(run) is Puts else 1)
    return items


def _plain_items(batch: ClientBatch) -> Iterator[Item]:
    for caller, tokens, commands in batch.plain_sets:
        for token, (_, key, value) in zip(tokens, commands, strict=True):
            yield Item(caller, token, [b"SET", key, value])


def cut(batch: ClientBatch, count: int) -> ClientBatch:
    """Does what `batch.truncate(count)` does, and returns the removed commands as a new batch."""
    items = items_of(batch)
    batch.truncate(count)
    kept = items_of(batch)
    rest = _part_of(batch, items[len(kept) :])
    batch.commands_after += len(rest.sinks)
    _set_callers(batch, kept)
    return rest


def divide(batch: ClientBatch, kept: Sequence[Item], groups: Iterable[Sequence[Item]]) -> list[ClientBatch]:
    """Leaves only the items `kept` in `batch`, and returns a new batch for each of `groups`, which hold the others."""
    parts = [_part_of(batch, group) for group in groups]
    if not kept:
        parts[-1].size, batch.size = parts[-1].size + batch.size, 0
    _fill(batch, kept)
    return parts


def join(batches: Sequence[ClientBatch]) -> ClientBatch:
    """Moves the commands of `batches`, which have the same slot epoch, into the first, and returns that."""
    first, *others = batches
    if others:
        first.callers = [caller for batch in batches for caller in batch.callers]
        first.size = sum(batch.size for batch in batches)
        first.deadline = max(batch.deadline for batch in batches)
        first.leaders_lost = max(batch.leaders_lost for batch in batches)
        first.has_retried_scripts = any(batch.has_retried_scripts for batch in batches)
        _fill(first, [item for batch in batches for item in items_of(batch)])
    return first


def _part_of(batch: ClientBatch, items: Sequence[Item]) -> ClientBatch:
    size = min(batch.size, sum(sum(map(len, item.args)) for item in items))
    batch.size -= size
    part = replace(batch, callers=[], size=size, ok=NO_OK, turn_s=0.0, screened_with=-1, is_retried=False)
    _fill(part, [Item(*caller.separate(token), args) for caller, token, args in items])
    return part


def _fill(batch: ClientBatch, items: Sequence[Item]) -> None:
    batch.runs, batch.sinks = [Ops([item.args for item in items])], [item[:2] for item in items]
    batch.plain_sets, batch.body, batch.fetch, batch.is_cold_on_leader = (), [], None, False
    _set_callers(batch, items)


def _set_callers(batch: ClientBatch, items: Sequence[Item]) -> None:
    former, batch.callers = batch.callers, list(dict.fromkeys(item.caller for item in items))
    for caller in batch.callers:
        caller.pending += 1
    for caller in former:
        finish(caller)
