"""Decides who keeps waiting for a batch in flight that has timed out, which makes it overdue.

A client that may have popped something does, because `-TIMEOUT` would lose that. A blocking pop gets the error instead,
and its node keeps waiting to push the element back (`respkv.shard.pipeline.blocking.undelivered`).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Any, Final

from respkv.commands.core.table import COMMANDS
from respkv.commands.pops import changes_what_was_read, may_pop
from respkv.replies import errors
from respkv.shard.pipeline.batching.batcher import ClientBatch
from respkv.shard.pipeline.callers import Caller
from respkv.shard.protocol.operations import TRANSACTIONS
from respkv.shard.protocol.runs import command_of, without_user
from respkv.shard.protocol.transaction import transaction_of

POP_TIMEOUTS: Final = 15
"""A pop waits this many times the cluster timeout for its outcome. Its node then counts as cut off."""
OVERDUE_S_MAX: Final = 3600.0
"""How long the outcome of an overdue batch is awaited for a caller with `on_overdue`."""


def time_out(batch: ClientBatch, timeout_s: float, on_unknown: Callable[[ClientBatch], None]) -> bool:
    """Handles a batch in flight that has reached its deadline. Returns whether some callers keep waiting for it.

    If so, the others get `-TIMEOUT`, after a call of `on_unknown`, and the batch gets a new deadline.
    """
    is_first = not batch.is_overdue
    had_poppers, batch.poppers = batch.poppers, _separate_poppers(batch) if is_first else ()
    if not (batch.poppers or (batch.is_tracked and (is_first or had_poppers))):
        return False
    batch.deadline += (POP_TIMEOUTS - 1) * timeout_s if batch.poppers else OVERDUE_S_MAX
    on_unknown(batch)
    batch.time_out(errors.timeout())
    return True


def _separate_poppers(batch: ClientBatch) -> list[Caller]:
    """Returns the callers of this node's clients that may pop in `batch`. None of them serves another client."""
    poppers: dict[Caller, None] = {}
    read_keys: dict[Any, set[bytes]] = defaultdict(set)
    trimming = {caller for caller in set(batch.callers) if _changes_what_it_reads(caller.pipeline)}
    for position, (args, (caller, token)) in enumerate(zip(batch.commands, batch.sinks, strict=True)):
        client = caller.client_of(token)
        is_client = caller.on_overdue is None and not isinstance(client, str)
        if is_client and (caller in trimming or _has_pop(args, read_keys[client])):
            batch.sinks[position] = own, _ = caller.separate(token)
            poppers[own] = None
            if own is not caller:
                own.pending += 1
                batch.callers.append(own)
    return list(poppers)


def _changes_what_it_reads(pipeline: Sequence[list[bytes]]) -> bool:
    """Whether it pops with two commands, such as LRANGE and LTRIM, which may be in different batches."""
    read_keys: set[bytes] = set()
    return any(changes_what_was_read(args, read_keys) for args in pipeline)


def _has_pop(operation: list[bytes], read_keys: set[bytes]) -> bool:
    args = command_of(without_user(operation))[1]
    if args[0] in TRANSACTIONS:
        return any(_has_pop(command, read_keys) for command in transaction_of(args).commands)
    return args[0] in COMMANDS and may_pop(args, read_keys)
