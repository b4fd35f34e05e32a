"""Lets the writes of a pipeline share a commit, although there is a WAIT or WAITAOF between them.

Such a command is *implied* if it asks for no more than the commit of the writes before it proves: a majority. A later
command for the same shard then need not wait for it, because it cannot commit before those writes. The implied waits
between the commands of one submission are equal, and share one count, for which all further commands wait.

Only a shard that loses its majority can keep that count from being reached. It ends after the cluster timeout at the
latest, because the replies to the submission wait with it.
"""

from __future__ import annotations

from operator import ge
from typing import NamedTuple

from respkv.commands.core.args import integer, parse_timeout_ms
from respkv.raft.group import Group
from respkv.replies import errors
from respkv.replies.reply import Reply, RespError
from respkv.server.clients.batches import PipelineBatch
from respkv.server.clients.flow_control import HELD
from respkv.server.dispatch.batched.keyed import KeyedCommand
from respkv.server.dispatch.batched.route import may_run
from respkv.server.dispatch.order import Kind, Order
from respkv.server.replicas.acks import Acks
from respkv.server.replicas.syncs import Synced, Syncs
from respkv.server.routing import SlotRouter
from respkv.shard.handle import ShardHandle
from respkv.shard.pipeline.callers import finish


class ImpliedWait(NamedTuple):
    """The command `args`, which occurs at `indexes` of a pipeline batch. A `timeout_s` of 0 means forever."""

    command: KeyedCommand
    args: list[bytes]
    required: Synced
    timeout_s: float
    indexes: list[int]


class ImpliedWaits:
    """Recognizes and answers the implied waits of all connections of a node."""

    def __init__(self, router: SlotRouter, order: Order, acks: Acks, syncs: Syncs) -> None:
        self._router = router
        self._order = order
        self._acks = acks
        self._syncs = syncs

    def parse(
        self, batch: PipelineBatch, command: KeyedCommand, args: list[bytes], handle: ShardHandle
    ) -> ImpliedWait | None:
        """Returns None unless `args` is a valid wait that is implied, behind writes to the shard of `handle`."""
        session, is_aof = batch.connection.session, command.spec.name == "waitaof"
        if not (command.is_wait and command.spec.arity_ok(len(args)) and may_run(session, command, args)):
            return None
        if is_aof and (args[1] not in (b"0", b"1") or self._syncs.should_poll):
            return None
        if session.cluster_view and self._router.only_handle is None:  # it counts only some shards
            return None
        if self._order.must_wait(Kind.PLANNED_BLOCKING, batch, handle):
            return None
        try:
            followers, timeout_ms = integer(args[-2]), parse_timeout_ms(args[-1])
        except RespError:
            return None
        groups = (handle.leadership.group for handle in self._router.owning_handles)
        if not 0 <= followers <= min(map(_followers_of_majority, groups)):
            return None
        return ImpliedWait(command, args, Synced(int(args[1]) if is_aof else 0, followers), timeout_ms / 1000, [])

    def answer(self, batch: PipelineBatch, wait: ImpliedWait, handle: ShardHandle) -> None:
        """Counts the followers once the commands of `batch` have completed, and holds the client until then."""
        connection = batch.connection

        async def count() -> None:
            reply = await self._count(wait, handle)
            for index in wait.indexes:
                batch.put(index, reply)
            connection.flow.clear(HELD)
            finish(batch)

        def start() -> None:
            batch.pending += 1
            self._acks.start(count())

        connection.flow.pause(HELD)
        connection.defer_message(batch, start)

    async def _count(self, wait: ImpliedWait, handle: ShardHandle) -> Reply:
        router, now = self._router, handle.clock.now
        has_own_timeout = 0 < wait.timeout_s <= handle.batcher.timeout_s
        deadline = now() + (wait.timeout_s if has_own_timeout else handle.batcher.timeout_s)
        shards = [each.shard for each in router.owning_handles]

        def is_due() -> bool:
            return now() >= deadline

        def is_removed(shard: int) -> bool:
            return router.topology.shards[shard].is_removed

        reply: Reply
        if wait.command.spec.name == "waitaof":
            synced = await self._syncs.wait(shards, wait.required, is_due, is_removed)
            reply, is_reached = list(synced), all(map(ge, synced, wait.required))
        else:
            reply = acked = await self._acks.followers(shards, wait.required.followers, is_due, is_removed)
            is_reached = acked >= wait.required.followers
        return reply if is_reached or has_own_timeout else errors.cluster_down()


def _followers_of_majority(group: Group | None) -> int:
    """Returns the fewest followers that hold any committed entry, as far as this node knows."""
    return 0 if group is None else len(group.configuration.voters) // 2
