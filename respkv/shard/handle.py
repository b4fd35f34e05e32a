"""The proposer: one shard as a node's clients see it. Gets into the log what they write, and hands them their replies.

It is made of parts:

| part         | what                                                                      |
| ------------ | ------------------------------------------------------------------------- |
| `Gathering`  | its base: what clients write, until it becomes a batch                    |
| `Leading`    | on the leader: runs batches, and proposes what they have written          |
| `Forwarding` | elsewhere: sends batches and reads to the leader's node                   |
| `Requests`   | on the leader: takes what other nodes forward                             |
| `Applying`   | applies committed entries                                                 |
| `Outcomes`   | knows where each batch is, and what becomes of it                         |
| `Blocked`    | has this node's clients that wait for a key                               |
| `Reads`      | has the reads that cannot be answered at once                             |
| `Leadership` | knows who leads                                                           |

Batches of one node get into the log in the order in which they were gathered.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from copy import copy
from typing import Any, Literal

from respkv.cluster.topology import Shard
from respkv.keyspace.events import Observer
from respkv.keyspace.usage import Usage
from respkv.raft.group import Clock, Group
from respkv.reply import RespError
from respkv.shard.pipeline.admission import Refusal, strictest
from respkv.shard.pipeline.applier import Applying
from respkv.shard.pipeline.batcher import Caller, Gathering
from respkv.shard.pipeline.blocked import Blocked
from respkv.shard.pipeline.forward_client import Forwarding
from respkv.shard.pipeline.forward_server import Requests
from respkv.shard.pipeline.inflight import IN_FLIGHT_MAX, Outcomes
from respkv.shard.pipeline.leader import Leading
from respkv.shard.pipeline.leader_hint import Leadership
from respkv.shard.pipeline.pace import Pace
from respkv.shard.pipeline.reads import Reads
from respkv.shard.protocol.large_values import Offload, run_here
from respkv.shard.protocol.messages import FORWARD, FORWARD_LONG, FORWARDED, LATER, READ, READ_DONE, SERVED, check
from respkv.shard.protocol.operations import EXPIRE_OP
from respkv.shard.state.executor import ScriptFlush
from respkv.shard.state.machine import Machine
from respkv.shard.state.reply_budget import Backlog
from respkv.storage.cache import ReadCache

EXPIRED_MIN = 256  # keys that one command removes,
EXPIRED_MAX = 4096  # if there are always more

GetPlain = Callable[[int, bytes], bytes | Literal[False] | None]
Resource = Literal["disk", "files", "memory", "shard"]

_NO_CACHE = ReadCache(0)


class _NoLease:
    """Stands for the group on a node without a replica."""

    lease_until = float("-inf")


def _not_here(slot: int, key: bytes) -> Literal[False]:
    return False


def _raise(error: BaseException) -> None:
    raise error


class Expiry(Caller):
    """The proposer's own removal of expired keys. Counts them."""

    __slots__ = ("_proposer",)

    def __init__(self, proposer: Proposer) -> None:
        super().__init__()
        self._proposer = proposer

    def put(self, token: int, value: Any) -> None:
        if isinstance(value, int):
            self._proposer.expired += value

    def fail(self, ok: bytes, error: RespError) -> None:
        """They are still due, and will be proposed again."""

    def done(self) -> None:
        self._proposer.expiring = False


class Proposer(Gathering):
    """`group` and `machine` are None on a node without a replica of the shard."""

    def __init__(
        self,
        shard: Shard,
        node: str,
        group: Group | None,
        machine: Machine | None,
        *,
        send: Callable[[str, Any], bool],
        wake: Callable[[], None],
        now: Callable[[], float],
        offload: Offload = run_here,
        fatal: Callable[[BaseException], None] = _raise,
        pace: Pace | None = None,
    ) -> None:
        super().__init__(now)
        self.shard = shard.id
        self.group = group
        self.send = send
        self.wake = wake
        self.is_replicated = len(shard.replicas) > 1
        self.leadership = leadership = Leadership(shard, group)
        self.leader = leadership.leader
        self.outcomes = Outcomes(shard, leadership, send=send, wake=wake)
        self.blocked = Blocked(self, node)
        self.applying = Applying(node, machine, self.outcomes, self.blocked, wake=wake, offload=offload, fatal=fatal)
        self.reads = reads = Reads(self)
        self.read, self.read_long = reads.add, reads.add_long
        self.on_slow: Callable[[Any, list[bytes], float], None] = lambda client, args, seconds: None
        self.on_script_flush: Callable[[Any, ScriptFlush], None] = lambda client, flush: None
        self.backlog = Backlog()
        self.leading = None if group is None else Leading(self, group, pace or Pace())
        self.forwarding = Forwarding(shard.id, self, self.outcomes, self.reads, leadership, send=send)
        self.requests = Requests(self)
        self.lease: Group | _NoLease = group or _NoLease()
        self._observer: Observer | None = None
        self._usage: Usage | None = None
        self.use(machine)
        self.refusal: Refusal | None = None
        self.want: Refusal | None = None  # without that for a long command: scripts behind it, in the same run, go on
        self.refusals: dict[Resource, Refusal | None] = {"disk": None, "memory": None, "shard": None}
        self._node = node
        self._preferred = shard.replicas[0]
        self.expired = 0
        self.expiry_cut = 0  # how often more keys had expired than one entry removes
        self._expired_max = EXPIRED_MIN
        self.expiring = False
        self.expires_actively = True

    @property
    def pending_bytes(self) -> int:
        return self.size + self.outcomes.pending_bytes

    def use(self, machine: Machine | None) -> None:
        """The state to read from and to apply to (None: this node holds no replica)."""
        self.applying.machine = machine
        self._avoids_plain_reads = False
        self.read_from(machine)

    def read_from(self, machine: Machine | None) -> None:
        """Sets `machine`, the one that serves reads and receives changes of settings.

        While a run is suspended this is a `Machine.reader`, so the run keeps the settings with which it began.
        """
        self.machine = machine
        self.get_plain: GetPlain = _not_here
        self.at_hand = _NO_CACHE.at_hand
        if machine is None:
            return
        observer, usage = self._observer, self._usage
        if observer is not None and machine is not self.applying.machine:  # the original holds the run's events
            observer = copy(observer)
            observer.clear()
        machine.db.observer, machine.db.usage = observer, usage
        if self._avoids_plain_reads:
            return
        if usage is None:
            self.get_plain, self.at_hand = machine.get_plain, machine.cache.at_hand
        else:  # a cache hit would not be counted as an access
            self.get_plain = usage.noting(machine.get_plain)

    def observe(self, observer: Observer | None) -> None:
        """`observer` hears of what is applied here from now on."""
        self._observer = observer
        self.read_from(self.machine)

    def track_usage(self, usage: Usage | None) -> None:
        """Records accesses to keys in `usage` from now on, for an LRU or LFU policy (None: stops recording)."""
        self._usage = usage
        self.read_from(self.machine)

    def avoid_plain_reads(self) -> None:
        """Sends all reads through `read` until the next `use`: it leaves damaged values to another replica."""
        self._avoids_plain_reads = True
        self.read_from(self.machine)

    def refuse(self, resource: Resource, refusal: Refusal | None) -> None:
        """Sets what speaks against writes for want of `resource` (None: nothing). The strictest refusal counts."""
        self.refusals[resource] = refusal
        self.refusal = strictest(self.refusals.values())
        self.want = strictest((self.refusals["disk"], self.refusals.get("files"), self.refusals["memory"]))

    @property
    def leads(self) -> bool:
        return self.group is not None and self.group.leader

    @property
    def has_lease(self) -> bool:
        """Whether the applied state is the newest at this moment."""
        return self.lease.lease_until > Clock.now()

    @property
    def serves_reads(self) -> bool:
        """Whether a read may be answered from the applied state now: the lease holds and no earlier read waits."""
        return self.lease.lease_until > Clock.now() and not self.reads

    def begun(self) -> None:
        if len(self.outcomes.proposals) < IN_FLIGHT_MAX:  # else the end of one wakes
            self.wake()

    def pump(self) -> None:
        """To be called once per loop turn: proposes or forwards what was gathered, and serves the reads that may be."""
        leads = self.leading is not None and self.leading.pump()
        if not leads and (self.callers or self.outcomes.queue or self.reads):
            self.forwarding.forward_all(self._node)
        self.reads.advance_long()

    def tick(self) -> None:
        """Ends what has waited too long; to be called a few times per second."""
        now = self.now()
        if self.leading is not None:
            self.leading.tick()
        if self.callers and self._since + self.timeout_s <= now:
            self.outcomes.close(self)
        self.outcomes.end_late(now)
        self.reads.tick(now)
        self.blocked.retry_restores()
        if self.group is None:
            self.blocked.tick(now)
        if self.outcomes.queue or self.callers or self.reads:
            self.wake()

    def remove_expired(self) -> None:
        """On a leader: proposes the removal of keys whose expiry has passed."""
        if self.group is None or not self.group.readable or self.machine is None or self.expiring:
            return
        if not self.expires_actively:
            return
        keys = self.machine.due(self._expired_max)
        is_cut = len(keys) == self._expired_max
        self.expiry_cut += is_cut
        self._expired_max = min(2 * self._expired_max, EXPIRED_MAX) if is_cut else EXPIRED_MIN
        if keys:
            self.expiring = True
            caller = Expiry(self)
            self.write(caller, 0, [EXPIRE_OP, *keys])

    # -- other nodes

    def receive(self, peer: str, message: Any) -> None:
        """A message of the proposer of the same shard on node `peer`.

        Raises:
            BadMessage: nothing has changed; the link to `peer` is to be broken.
        """
        check(message)
        kind, _, request, *rest = message
        if kind in {FORWARD, FORWARD_LONG}:
            self.requests.on_forward(peer, request, *rest)
            self.wake()
        elif kind == FORWARDED:
            self.forwarding.on_forwarded(request, *rest)
            self.wake()
        elif kind == READ:
            self.requests.on_read(peer, request, *rest)
        elif kind == READ_DONE:
            self.reads.on_done(request, *rest)
        elif kind == LATER:
            self.reads.on_later(request, *rest)
            self.forwarding.on_later(request, *rest)
        elif kind == SERVED:
            self.blocked.served(request, *rest)

    def link_lost(self, peer: str) -> None:
        self.forwarding.link_lost(peer)
        if self.machine is not None:
            self.machine.lines.lose(peer)
        self.blocked.ask_again()
        self.wake()

    def installed(self) -> None:
        """A snapshot replaced the state."""
        self.outcomes.installed()
        self.blocked.ask_again()

    def take_command_counts(self) -> Counter[str]:
        """How many commands came through each node since the last call, for `Placement`.

        Clients of the cluster view ask the leader wherever it is, and count for the preferred one.
        """
        demand, (standalone, cluster_view) = self.requests.counts, self.command_counts
        demand[self._node] += standalone
        demand[self._preferred] += cluster_view
        self.requests.counts, self.command_counts = Counter(), [0, 0]
        return demand
