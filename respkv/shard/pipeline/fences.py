"""Keeps a write that has timed out from taking effect after later ones.

Such a *late write* may still be in a socket, in the leader's queue or in an uncommitted entry. Later writes to its
shard follow it there. Those to other shards do not, and a cross-shard transaction takes shard 0's queue to any key.

The node therefore raises a *write fence*, and sends a barrier down the late write's queue. The barrier's reply proves
that the write has been applied or never will be, and lifts the fence. Until then, the node refuses these writes to its
other shards:

- Those of the same connection. If it has asked for no order across shards, only where one of the two is a cross-shard
  transaction.
- Those of other connections that name one of the same keys, because a library may reconnect or use a pool.

It also refuses that connection's messages, on any number of shards, because they may announce the late write.

They are refused and do not wait, because the connection's reads would wait with them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final
from weakref import WeakSet

from respkv import errors
from respkv.commands.core.table import COMMANDS
from respkv.reply import Reply, RespError
from respkv.shard.pipeline import splitting
from respkv.shard.pipeline.batcher import ClientBatch
from respkv.shard.pipeline.callers import Entrance, submit
from respkv.shard.protocol.blocking import BLOCK_OP, WITHDRAW_OP, Block
from respkv.shard.protocol.cross_shard import CROSS_OP
from respkv.shard.protocol.operations import REFUSED_OP, TRANSACTIONS, barrier_read, can_read, keys_of
from respkv.shard.protocol.runs import command_of, without_user
from respkv.shard.protocol.transaction import transaction_of

KEYS_MAX: Final = 100_000  # a fence with more keys covers all
_ALL_KEYS: Final = object()
_UNNAMED_KEYS: Final = object()
_WRITE_ALL_KEYS: Final = (b"FLUSHALL", b"FLUSHDB", b"SWAPDB")


@dataclass(slots=True, eq=False)
class _Fence:
    """The late writes of one shard."""

    clients: WeakSet[Any] = field(default_factory=WeakSet)
    keys: set[object] = field(default_factory=set)
    spans_shards: bool = False  # one is a cross-shard transaction
    has_barrier: bool = False  # one is in flight
    has_grown: bool = False  # since that barrier was submitted


class Fences:
    """The fences of a node, by shard.

    Only connections are fenced; a client that is a string names a node. `is_ordered` returns whether a client's
    commands keep their order across shards.
    """

    def __init__(self, is_ordered: Callable[[Any], bool] = lambda _client: False) -> None:
        self.raised: dict[int, _Fence] = {}
        self._is_ordered = is_ordered

    def raise_for(self, shard: int, batch: ClientBatch) -> None:
        """Fences the writes of a batch whose outcome is unknown. Call it before their clients are told."""
        if batch.origin is not None:
            return
        for caller, token, args in splitting.items_of(batch):
            client, keys = caller.client_of(token), _written_keys(args)
            # A blocked client may be served until its withdrawal has been executed.
            if not (isinstance(client, str) or caller in batch.poppers) and (keys or args[0] == WITHDRAW_OP):
                fence = self.raised.setdefault(shard, _Fence())
                fence.clients.add(client)
                fence.keys.update(keys if len(fence.keys) < KEYS_MAX else [_ALL_KEYS])
                fence.spans_shards |= _spans_shards(args)
                fence.has_grown = True

    def send_barrier(self, shard: int, write: Entrance) -> None:
        """Submits a barrier through `write` if the shard has a fence without one. Call it on every tick."""
        if (fence := self.raised.get(shard)) is not None and not fence.has_barrier:
            fence.has_barrier, fence.has_grown = True, False
            submit(write, barrier_read(), partial(self._on_barrier, shard, fence))

    def _on_barrier(self, shard: int, fence: _Fence, reply: Reply) -> None:
        fence.has_barrier = False
        if not (isinstance(reply, RespError) or fence.has_grown):
            self.lift(shard)

    def lift(self, shard: int) -> None:
        self.raised.pop(shard, None)

    def has_late_write(self, client: Any) -> bool:
        return any(client in fence.clients for fence in self.raised.values())

    def refuse_fenced(self, shard: int, batch: ClientBatch) -> None:
        """Replaces each write of a new batch that could overtake a late write with an error."""
        fences = [fence for number, fence in self.raised.items() if number != shard]
        if not fences or batch.origin is not None:
            return
        items, refusal = splitting.items_of(batch), [REFUSED_OP, errors.fenced().text.encode()]
        screened = [item._replace(args=refusal) if self._is_fenced(item, fences) else item for item in items]
        if screened != items:
            splitting.divide(batch, screened, ())

    def _is_fenced(self, item: splitting.Item, fences: list[_Fence]) -> bool:
        client, args = item.caller.client_of(item.token), item.args
        is_queued = args[0] == BLOCK_OP and Block.decode(args).known >= 0  # it only registers again
        if isinstance(client, str) or is_queued or not (keys := _written_keys(args)):
            return False
        for fence in fences:
            may_meet = fence.spans_shards or _spans_shards(args)
            if client in fence.clients and (may_meet or self._is_ordered(client)):
                return True
            if may_meet and _overlap(fence, keys):
                return True
        return False


def _written_keys(args: list[bytes]) -> Sequence[object]:
    """Returns the stored keys that the writes in a command or operation name. Empty only if it has no write."""
    args = without_user(args)
    words = command_of(args)[1]
    if words[0] in TRANSACTIONS:
        return [key for command in transaction_of(words).commands for key in _written_keys(command)]
    if words[0] == BLOCK_OP:
        return _written_keys(Block.decode(words).command)
    if words[0] not in COMMANDS or can_read(args):
        return ()
    return keys_of(args) or [_ALL_KEYS if words[0] in _WRITE_ALL_KEYS else _UNNAMED_KEYS]


def _spans_shards(args: list[bytes]) -> bool:
    return command_of(without_user(args))[1][0] == CROSS_OP


def _overlap(fence: _Fence, keys: Sequence[object]) -> bool:
    return _ALL_KEYS in fence.keys or _ALL_KEYS in keys or not fence.keys.isdisjoint(keys)
