"""The handle through which a node's clients read and write one shard, whether or not the node holds a replica of it.

The handle creates these components and connects them. None of them calls the handle except through a callback.

| component       | responsibility                                                    |
| --------------- | ----------------------------------------------------------------- |
| `Batcher`       | collects this node's writes into a batch                          |
| `InFlightBatches`      | tracks each batch until it is applied or fails                    |
| `LeaderHint`    | knows which node leads, and whether this one holds the lease      |
| `LeaderRole`       | on the leader: executes batches and proposes their records        |
| `ForwardClient` | on other nodes: sends batches and reads to the leader             |
| `ForwardServer` | on the leader: accepts what other nodes forward                   |
| `Applier`      | applies committed entries                                         |
| `Reads`         | holds the reads that cannot be answered immediately               |
| `BlockedClients`       | holds this node's clients that wait in BLPOP and similar commands |
| `LocalState`    | selects the state machine that serves reads                       |

The batches of one node enter the log in the order in which they were created.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any

from respkv.cluster.topology import Shard
from respkv.raft.group import Clock, Group
from respkv.reply import RespError
from respkv.shard.pipeline.admission import Resource, Restriction, strictest
from respkv.shard.pipeline.applier import Applier
from respkv.shard.pipeline.batcher import Batcher, Caller
from respkv.shard.pipeline.blocked import BlockedClients
from respkv.shard.pipeline.forward_client import ForwardClient
from respkv.shard.pipeline.forward_server import ForwardServer, Responder
from respkv.shard.pipeline.hooks import ServerHooks
from respkv.shard.pipeline.inflight import IN_FLIGHT_MAX, InFlightBatches
from respkv.shard.pipeline.leader import LeaderRole
from respkv.shard.pipeline.leader_hint import LeaderHint
from respkv.shard.pipeline.pace import BatchPacer
from respkv.shard.pipeline.reads import Reads
from respkv.shard.protocol.large_values import Offload, run_here
from respkv.shard.protocol.messages import (
    ClientServed,
    Delayed,
    Forward,
    ForwardResponse,
    ReadRequest,
    ReadResponse,
    Send,
    parse,
)
from respkv.shard.protocol.operations import EXPIRE_OP
from respkv.shard.state.local import LocalState
from respkv.shard.state.machine import Machine

EXPIRED_MIN = 256  # the initial number of keys per active expiry operation
EXPIRED_MAX = 4096  # the number doubles up to this while a backlog remains


def _raise(error: BaseException) -> None:
    raise error


class _Expiry(Caller):
    """Receives the outcome of one active expiry operation: `on_end` gets the number of keys that it removed."""

    __slots__ = ("_on_end", "_removed")

    def __init__(self, on_end: Callable[[int], None]) -> None:
        super().__init__()
        self._on_end = on_end
        self._removed = 0

    def put(self, token: int, value: Any) -> None:
        if isinstance(value, int):
            self._removed = value

    def fail(self, ok: bytes, error: RespError) -> None:
        """Ignores the failure: the keys are still expired, and a later cycle proposes them again."""

    def done(self) -> None:
        self._on_end(self._removed)


class ShardHandle:
    """Routes a node's reads and writes for one shard, and delivers their replies.

    `group` and `machine` are None on a node without a replica of the shard. `wake` schedules a call of `pump`.
    `offload` runs a job on another thread, and `fatal` stops the node if such a job fails.
    """

    def __init__(
        self,
        shard: Shard,
        node: str,
        group: Group | None,
        machine: Machine | None,
        *,
        send: Send,
        wake: Callable[[], None],
        now: Callable[[], float],
        offload: Offload = run_here,
        fatal: Callable[[BaseException], None] = _raise,
        pace: BatchPacer | None = None,
    ) -> None:
        self.shard = shard.id
        self.group = group
        self.wake = wake
        self.hooks = hooks = ServerHooks()
        self.restriction: Restriction | None = None  # the strictest of `restrictions`
        # Like `restriction`, but without a busy script's refusal, because later scripts in its run may still write.
        self.resource_restriction: Restriction | None = None
        self.restrictions: dict[Resource, Restriction | None] = {"disk": None, "memory": None, "shard": None}
        self.command_counts = [0, 0]  # commands of this node's clients: standalone view, cluster view

        self.state = state = LocalState(machine)
        self.batcher = batcher = Batcher(now, self._on_first_write, owner=self)
        self.leadership = leadership = LeaderHint(shard, group)
        self.inflight = inflight = InFlightBatches(shard, leadership, send=send, wake=wake)
        self.blocked = BlockedClients(shard.id, node, batcher, state, send=send)
        self.applier = Applier(node, state, inflight, self.blocked, wake=wake, offload=offload, fatal=fatal)
        self.reads = reads = Reads(batcher, inflight, leadership, state, hooks, send=send, wake=wake)
        self.forwarding = ForwardClient(shard.id, batcher, inflight, reads, leadership, send=send)
        self.requests = ForwardServer(
            batcher, inflight, reads, state, Responder(leadership, hooks, send), self.restrictions
        )
        self.leader_role: LeaderRole | None = None
        if group is not None:
            self.leader_role = LeaderRole(
                group,
                batcher,
                inflight,
                reads,
                state,
                hooks=hooks,
                pace=pace or BatchPacer(),
                is_replicated=leadership.is_replicated,
                wake=wake,
                set_busy=partial(self.refuse, "shard"),
            )

        # Bound directly, to keep a call layer off the per-command path.
        self.write, self.write_all = batcher.write, batcher.write_all
        self.read, self.read_large = reads.add, reads.add_large
        self.leader, self.lease = leadership.leader, leadership.lease
        self.use, self.observe, self.track_usage = state.use, state.observe, state.track_usage
        self.avoid_plain_reads = state.avoid_plain_reads
        state.on_change = self._bind_read_path
        self._bind_read_path()

        self._node = node
        self._preferred = shard.replicas[0]
        self.expired = 0
        self.expiry_limit_hits = 0  # how often more keys had expired than one operation removes
        self._expired_max = EXPIRED_MIN
        self.expiring = False
        self.expires_actively = True

    def _bind_read_path(self) -> None:
        self.machine, self.get_plain, self.get_cached = self.state.reader, self.state.get_plain, self.state.get_cached

    @property
    def timeout_s(self) -> float:
        """How long a command waits for its outcome before it fails."""
        return self.batcher.timeout_s

    @timeout_s.setter
    def timeout_s(self, seconds: float) -> None:
        self.batcher.timeout_s = seconds

    @property
    def batched(self) -> int:
        """The approximate number of writes in the open batch."""
        return self.batcher.batched

    @property
    def pending_bytes(self) -> int:
        """The size of all writes that have no outcome yet, for back-pressure."""
        return self.batcher.size + self.inflight.pending_bytes

    def refuse(self, resource: Resource, restriction: Restriction | None) -> None:
        """Sets the refusal caused by `resource`, or lifts it with None. The strictest of all refusals applies."""
        self.restrictions[resource] = restriction
        self.restriction = strictest(self.restrictions.values())
        self.resource_restriction = strictest(
            (self.restrictions["disk"], self.restrictions.get("files"), self.restrictions["memory"])
        )

    @property
    def leads(self) -> bool:
        return self.group is not None and self.group.leader

    @property
    def serves_reads(self) -> bool:
        """Whether a read may be answered from the applied state now: the lease holds and no earlier read waits."""
        return self.lease.lease_until > Clock.now() and not self.reads

    def _on_first_write(self) -> None:
        if len(self.inflight.proposals) < IN_FLIGHT_MAX:  # otherwise `wake` is called when an entry completes
            self.wake()

    def pump(self) -> None:
        """Proposes or forwards the open batch and serves pending reads. Call it once per loop iteration."""
        leads = self.leader_role is not None and self.leader_role.pump()
        if not leads and (self.batcher.callers or self.inflight.queue or self.reads):
            self.forwarding.forward_all(self._node)
        self.reads.advance_large()

    def tick(self) -> None:
        """Fails overdue batches and reads, and triggers retries. Call it a few times per second."""
        now = self.batcher.now()
        if self.leader_role is not None:
            self.leader_role.tick()
        if self.batcher.is_overdue(now):
            self.inflight.close(self.batcher)
        self.inflight.fail_overdue(now)
        self.reads.tick(now)
        self.blocked.retry_restores()
        if self.group is None:
            self.blocked.tick(now)
        if self.inflight.queue or self.batcher.callers or self.reads:
            self.wake()

    def remove_expired(self) -> None:
        """Proposes the removal of expired keys if this node is the leader."""
        if self.group is None or not self.group.readable or self.machine is None or self.expiring:
            return
        if not self.expires_actively:
            return
        keys = self.machine.due(self._expired_max)
        is_cut = len(keys) == self._expired_max
        self.expiry_limit_hits += is_cut
        self._expired_max = min(2 * self._expired_max, EXPIRED_MAX) if is_cut else EXPIRED_MIN
        if keys:
            self.expiring = True
            self.write(_Expiry(self._on_expiry_end), 0, [EXPIRE_OP, *keys])

    def _on_expiry_end(self, removed: int) -> None:
        self.expired += removed
        self.expiring = False

    # -- peer messages and node events

    def receive(self, peer: str, wire: Any) -> None:
        """Handles a message that node `peer` sent for this shard.

        Raises:
            BadMessage: the message is invalid and had no effect. The caller must close the link to `peer`.
        """
        match message := parse(wire):
            case Forward():
                self.requests.on_forward(peer, message)
                self.wake()
            case ForwardResponse():
                self.forwarding.on_response(message)
                self.wake()
            case ReadRequest():
                self.requests.on_read(peer, message)
            case ReadResponse():
                self.reads.on_response(message)
            case Delayed():
                self.reads.on_delayed(message)
                self.forwarding.on_delayed(message)
            case ClientServed():
                self.blocked.served(message.number, message.reply)

    def link_lost(self, peer: str) -> None:
        self.forwarding.link_lost(peer)
        if self.machine is not None:
            self.machine.wait_queues.lose(peer)
        self.blocked.register_again()
        self.wake()

    def installed(self) -> None:
        """Resolves in-flight batches and requeues blocked clients after a snapshot has replaced the state."""
        self.inflight.installed()
        self.blocked.register_again()

    def take_command_counts(self) -> Counter[str]:
        """Returns the number of commands that came through each node since the last call, for leader placement.

        Clients of the cluster view follow the leader wherever it is, so they count for the shard's preferred node.
        """
        demand, (standalone, cluster_view) = self.requests.counts, self.command_counts
        demand[self._node] += standalone
        demand[self._preferred] += cluster_view
        self.requests.counts, self.command_counts = Counter(), [0, 0]
        return demand
