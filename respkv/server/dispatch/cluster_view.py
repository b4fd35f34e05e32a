"""Decides which shards a command without keys, such as SCAN or FLUSHALL, applies to in the cluster view.

A client sends such a command to each master in its slot map. The command names no slot, so nothing redirects a client
whose map is outdated, and leaders move far more often than Redis masters do. A connection's *former shards* are those
that this node has ceased to be the master of since the connection was opened or last asked for the map. Its client may
still expect them here.

The masters have *settled* when they have not changed for `Tunables.masters_settle_s`. Clients are then assumed to have
reloaded their maps, which many do on a separate connection.

- A command that may apply to a shard twice, such as SCAN or FLUSHALL, also covers the former shards. KEYS does so only
  until the masters have settled, because its clients expect no duplicates.
- Such a read is never refused. Until the masters have settled, it also covers the shards of the masters that are
  missing from the connection's map.
- A write is refused once with CLUSTERDOWN if such a master is missing, on which clients reload their map.
- A command that may not apply to a shard twice, such as DBSIZE, is refused once if there are former shards or other
  masters, until the masters have settled.
- A replica answers reads for the shards that it is listed for, and refuses to flush them with READONLY.

A connection that has not asked for the map may be newer than its client's map, by any amount. Refusing it would not
help, because a client that has reloaded its map opens such connections too. A write that may apply twice, such as
FLUSHALL, therefore covers every shard that this node may ever have been the master of. Other commands assume that the
map was current when the connection was opened.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final
from zlib import crc32

from respkv.commands.core.args import scan_cursor
from respkv.commands.core.fanout import KEYS, SCAN, FanOut, Part, SlotOf
from respkv.commands.core.table import Spec
from respkv.constants.tunables import Tunables
from respkv.keyspace.hash_slot import slot_of
from respkv.replies import errors
from respkv.replies.reply import Reply, RespError
from respkv.server.routing import SlotRouter
from respkv.server.session.request import Request
from respkv.server.session.session import Session

_POSITIONS: Final = 1 << 42  # `respkv.keyspace.cursor` uses the lower bits of a cursor
_TAGS: Final = 1 << 11  # with 53 bits in all, a cursor still fits into a JavaScript number
_BEFORE_START: Final = -1  # generation 0 stands for the slots that this node may have lost before it started


def _is_repeatable_write(request: Request) -> bool:
    """Whether the command is a write that has the same effect and reply when a shard executes it again."""
    routing = request.spec.routing
    replaces = routing.may_replace and not {b"REPLACE", b"FLUSH"}.isdisjoint(map(bytes.upper, request.args[2:]))
    return routing.is_repeatable or replaces


class ViewRouter:
    """Remembers which shards this node has been the master of, and routes keyless commands accordingly.

    A *master generation* is a number that grows whenever this node ceases to be the master of some slots.

    Attributes:
        has_several_shards: this node was listed for more than one shard when `observe` was last called.
    """

    def __init__(self, router: SlotRouter, now: Callable[[], float], tunables: Tunables) -> None:
        self.has_several_shards = False
        self._router = router
        self._now = now
        self._settle_s = tunables.masters_settle_s
        self._masters: set[str] = set()
        self._changed_at = now()
        self._is_settled = False
        self._settled_generation = _BEFORE_START  # the generation in which the masters were last settled
        self._topology = router.topology
        self._generation = 0
        self._listed: list[int] = []
        self._listing_changes = 0
        self._replicated: list[int] = []
        self._mastered: set[int] = set()
        self._lost_in: dict[int, int] = {}  # by shard: the last generation in which this node lost some of its slots
        self._unobserved: set[int] = set()  # the shards that this node holds, until it has seen their first leader
        topology = router.topology
        if topology.epoch > 1:  # replicas and slots may have left this node before it started
            self._lost_in = {shard.id: 0 for shard in topology.live_shards}
        else:
            self._unobserved = {shard.id for shard in topology.shards_of(router.node)}

    # -- slot maps

    def observe(self) -> None:
        """Records changes of leaders and slot owners. Call it periodically."""
        router = self._router
        if self._topology is not router.topology:
            self._observe_moved_slots()
        for shard in router.topology.owning_shards:
            leader = router.reachable_leader(shard)
            if leader is not None and shard.id in self._unobserved:
                self._observe_first_leader(shard.id)
            if leader == router.node:
                self._mastered.add(shard.id)
            elif leader is not None and shard.id in self._mastered:
                self._mastered.remove(shard.id)
                self._lose(shard.id)
        listed, masters = router.listed_shards(), set(router.masters())
        if listed != self._listed:
            self._listed = listed
            self._listing_changes += 1
        self.has_several_shards = len(listed) > 1
        self._replicated = [] if router.node in masters else listed
        if masters != self._masters:
            self._masters, self._changed_at = masters, self._now()
        self._is_settled = self._now() - self._changed_at >= self._settle_s
        if self._is_settled:
            self._settled_generation = self._generation

    def own_epoch(self) -> int:
        """Returns a number that grows whenever the slots for which this node is listed change, until it restarts.

        If it is the same before and after a scan of this node, Valkey GLIDE takes the node's current slots as scanned.
        """
        self.observe()
        return self._router.topology.epoch + self._listing_changes

    def is_replica_of(self, shard: int) -> bool:
        """Whether this node was listed as a replica of `shard` when `observe` was last called."""
        return shard in self._replicated

    def _observe_first_leader(self, shard: int) -> None:
        """Notes that this node may have led `shard` before it started, unless the shard is in its first term."""
        self._unobserved.remove(shard)
        leader = self._router.handles[shard].leadership.leader()
        if leader is None or leader[1] != 1:
            self._lost_in.setdefault(shard, 0)

    def _observe_moved_slots(self) -> None:
        before, after = self._topology, self._router.topology
        self._topology = after
        owners = {(before.slots[end], after.slots[end]) for end in before.arc_ends + after.arc_ends}
        for source, target in sorted(owners):
            if source != target and source in self._mastered:
                self._lose(target)
            elif source in self._lost_in:
                self._lost_in[target] = max(self._lost_in[source], self._lost_in.get(target, 0))

    def _lose(self, shard: int) -> None:
        self._generation += 1
        self._lost_in[shard] = self._generation
        self._changed_at = self._now()

    def connected(self, session: Session) -> None:
        """Records a new connection, whose client is assumed to have the current slot map."""
        self.observe()
        session.opened_generation = session.map_generation = session.refused_generation = self._generation

    def map_sent(self, session: Session) -> None:
        """Records that a client is being sent the current slot map."""
        self.observe()
        masters = self._router.masters()
        session.map_generation = session.refused_generation = self._generation
        session.known_masters = frozenset(masters)
        self._mastered.update(shard.id for shard in masters.get(self._router.node, ()))  # even during an election

    def former_shards(self, generation: int) -> list[int]:
        """Returns the shards with slots that this node has lost after `generation`, and has not regained."""
        self.observe()
        router = self._router
        return [
            shard.id
            for shard in router.topology.owning_shards
            if self._lost_in.get(shard.id, _BEFORE_START) > generation and router.owner(shard) != router.node
        ]

    def _recent_former_shards(self, generation: int) -> list[int]:
        """Returns the `former_shards` that this node has lost since the masters were last settled."""
        return self.former_shards(max(generation, self._settled_generation))

    def expected_shards(self, session: Session) -> list[int]:
        """Returns the shards that a client may expect on this node: the listed ones and its former shards."""
        return sorted({*self._router.listed_shards(), *self.former_shards(session.map_generation)})

    def default_shard(self, session: Session) -> int:
        """Returns the shard for a command that has no keys and is not split, such as FUNCTION LIST or some scripts."""
        return min(self._router.listed_shards(), default=0) if session.cluster_view else 0

    # -- commands that are split among shards

    def check(self, session: Session, request: Request) -> None:
        """Raises READONLY or CLUSTERDOWN if this node cannot do what a client means by a keyless command."""
        router, spec = self._router, request.spec
        if not session.cluster_view or spec.routing.covers_all_shards or spec.routing.names_database:  # SWAPDB fails
            return
        if spec.routing.flushes and router.master_of(router.node) is not None:
            raise RespError("READONLY You can't write against a read only replica.")
        if not (spec.is_write or spec.routing.is_once_per_shard):
            return
        self.observe()
        if self._is_settled and not spec.is_write:
            return
        if len(router.owning_handles) > 1 and self._is_outdated(session, spec):
            session.refused_generation, session.known_masters = self._generation, None
            raise _masters_changed()
        knows_no_slots = session.known_masters is not None and router.node not in session.known_masters
        if not (knows_no_slots or self._shards_for(session, spec)):
            raise errors.cluster_down("this node serves no slots; reload the slot map and use the masters in it")

    def _is_outdated(self, session: Session, spec: Spec) -> bool:
        """Whether the client may have a map with which the command would miss a shard, or apply to one twice."""
        known, is_once = session.known_masters, spec.routing.is_once_per_shard
        # A former master would count its new master's keys again. Some clients retry without reloading the map, and
        # others connect only now, with a map from before the change.
        keeps_refusing = spec.is_readonly and not session.readonly and self._router.node not in self._masters
        map_generation = 0 if known is None else session.map_generation
        has_lost = bool(self._recent_former_shards(map_generation if keeps_refusing else session.refused_generation))
        if known is None or self._router.node not in known:
            return is_once and has_lost
        if is_once and not self._is_settled:
            return has_lost or self._masters != known
        return not self._masters <= known

    def _shards_for(self, session: Session, spec: Spec) -> list[int]:
        router = self._router
        if spec.routing.uses_scripts and router.node not in router.masters():  # every node manages scripts
            return list(router.ownership.owning)
        if spec.routing.is_once_per_shard and len(router.owning_handles) > 1:
            return router.listed_shards()
        if spec.is_write:
            return self.expected_shards(session)
        expected = router.listed_shards() if spec.fan_out is KEYS else self.expected_shards(session)
        return sorted({*expected, *self._unsettled_shards(session)})

    def _unsettled_shards(self, session: Session) -> list[int]:
        """Returns the shards that a read adds until the masters have settled, because the client may miss them."""
        self.observe()
        if self._is_settled:
            return []
        router, known = self._router, session.known_masters
        # Only a client whose map is older than its connection takes this node for the master of any slots.
        has_older_map = known is None and not session.readonly and router.node not in self._masters
        shards = self._recent_former_shards(_BEFORE_START if has_older_map else session.map_generation)
        if known is not None and router.node in known:
            shards += [shard.id for shard in router.topology.owning_shards if router.owner(shard) not in known]
        return shards

    def _shards_in_any_map(self, session: Session) -> set[int]:
        """Returns the shards that any slot map which the client may have assigns to this node."""
        shards = set(self.expected_shards(session))
        if session.known_masters is None:
            shards |= (self._lost_in.keys() | self._unobserved).intersection(self._router.ownership.owning)
        return shards

    def split(self, session: Session, request: Request) -> tuple[FanOut, list[Part]]:
        """Splits a keyless command that has passed `check`. Returns the strategy that merges the parts, and the parts.

        In the standalone view, the command applies to all shards. Raises RespError.
        """
        router, spec, args, strategy = self._router, request.spec, request.args, request.spec.fan_out
        assert strategy is not None
        is_partial = session.cluster_view and not spec.routing.covers_all_shards
        shards = self._shards_for(session, spec) if is_partial else list(router.ownership.owning)
        if is_partial and _is_repeatable_write(request):
            shards = sorted({*shards, *self._shards_in_any_map(session)})
        if is_partial and strategy is SCAN:
            return self._split_scan(args, shards)
        if is_partial and spec.routing.is_once_per_shard and spec.is_readonly and len(router.owning_handles) > 1:
            strategy = _Adjusted(strategy, lambda reply: self._if_still_listed(shards, reply))
        return strategy, strategy.split(args, slot_of, router.topology.slots, shards)

    def _if_still_listed(self, shards: list[int], reply: Reply) -> Reply:
        """Discards the reply of a read that has waited for an election which another node won, and will answer too."""
        return reply if shards == self._router.listed_shards() else _masters_changed()

    def _split_scan(self, args: list[bytes], shards: list[int]) -> tuple[FanOut, list[Part]]:
        """Splits SCAN. The cursor's upper bits are a tag that identifies the slots with which the iteration began.

        If they have changed, the iteration continues on all shards: the new master may have passed this position
        already, or may be unknown to the client.
        """
        tag = self._tag_of(shards)
        sent_tag, position = divmod(scan_cursor(args[1]), _POSITIONS)
        if 0 < sent_tag < _TAGS:
            args = [args[0], b"%d" % position, *args[2:]]
        if position and sent_tag != tag:
            shards, tag = list(self._router.ownership.owning), 0

        def with_tag(reply: Reply) -> Reply:
            assert isinstance(reply, list) and isinstance(reply[0], bytes)  # noqa: PT018
            return reply if reply[0] == b"0" else [b"%d" % (tag * _POSITIONS + int(reply[0])), reply[1]]

        return _Adjusted(SCAN, with_tag), SCAN.split(args, slot_of, self._router.topology.slots, shards)

    def _tag_of(self, shards: list[int]) -> int:
        """Returns a hash of the slots of `shards`, or 0 if they are all slots."""
        topology = self._router.topology
        if len(shards) == len(topology.owning_shards):
            return 0
        epochs = [(shard, topology.shards[shard].slot_epoch) for shard in shards]
        return 1 + crc32(repr(epochs).encode()) % (_TAGS - 1)


class _Adjusted(FanOut):
    """Merges replies as `strategy` does, and passes the result through `adjust` unless it is an error."""

    def __init__(self, strategy: FanOut, adjust: Callable[[Reply], Reply]) -> None:
        self.iterates_keyspace = strategy.iterates_keyspace
        self._strategy = strategy
        self._adjust = adjust

    def split(
        self, args: list[bytes], slot_of: SlotOf, shard_of_slot: Sequence[int], shards: Sequence[int]
    ) -> list[Part]:
        return self._strategy.split(args, slot_of, shard_of_slot, shards)

    def merge(self, args: list[bytes], parts: Sequence[Part], replies: Sequence[Reply], slot_of: SlotOf) -> Reply:
        reply = self._strategy.merge(args, parts, replies, slot_of)
        return reply if isinstance(reply, RespError) else self._adjust(reply)


def _masters_changed() -> RespError:
    return errors.cluster_down("the masters have changed; reload the slot map and send the command to each of them")
