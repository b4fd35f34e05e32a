"""Planted bugs in the cluster map, the coordinator, the version upgrade, joining and `respkv recover`."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace as changed

from respkv.cluster.map import ClusterMap
from respkv.cluster.map_store import MapStore
from respkv.control.membership.changes import MembershipChanges
from respkv.control.membership.record import MapRecord
from respkv.control.planning import planner, steps
from respkv.keyspace.system import SystemRecord
from respkv.node.gossip import MapGossip
from respkv.node.identity.vetting import Vetting
from respkv.node.recovery import plan, rewrite, survey
from respkv.node.replica_set import ReplicaSet
from respkv.raft.configuration import Configuration
from respkv.server.metrics import readiness
from respkv.shard.state.executor import Executor
from tests.sim.mutations.planting import Replace, mutation, wrap

# --- the map ---


@mutation("the version is raised before every directory is marked")
def upgrade_without_marks(replace: Replace) -> None:
    original = MembershipChanges._prepare
    replace(MembershipChanges, "_prepare", lambda self, current, _changed, view: original(self, current, current, view))


@mutation("a map overwrites one that it was not derived from")
def map_written_without_compare(replace: Replace) -> None:
    def overwrite(self: Executor, name: bytes, _known: bytes, version: bytes, content: bytes) -> int:
        self._db.set_system_record(name, SystemRecord(int(version), content))
        return int(version)

    replace(Executor, "_set_system_record", overwrite)


@mutation("a map takes effect before it is synced")
def map_published_before_sync(replace: Replace) -> None:
    @wrap(replace, MapRecord, "poll")
    def poll(original: Any, self: MapRecord, replica: Any) -> None:
        self._sync_journal = lambda: None
        original(self, replica)
        self.synced_revision = self._applied.version


@mutation("a node does not store the map that it adopts")
def map_not_stored(replace: Replace) -> None:
    original = MapStore._store
    replace(MapStore, "_store", lambda self, stored: stored.map.has_changed or original(self, stored))


# --- the coordinator ---


@mutation("a change goes on before the shard has reached its target")
def step_not_awaited(replace: Replace) -> None:
    replace(steps, "why_not_at_target", lambda cluster_map, view, shard: "")
    replace(steps, "_refill_reason", lambda cluster_map, view: "")


@mutation("a removed node keeps running")
def removed_node_keeps_running(replace: Replace) -> None:
    original = MapGossip.__init__
    replace(MapGossip, "__init__", lambda *args, **options: original(*args, **options | {"stop": lambda: None}))


@mutation("the id of a removed node may join again")
def removed_id_reused(replace: Replace) -> None:
    original = planner.join
    replace(planner, "join", lambda current, view, **options: original(changed(current, removed=()), view, **options))


@mutation("a change begins while another is running")
def two_changes_at_once(replace: Replace) -> None:
    replace(planner, "admit", lambda cluster_map, title, *nodes: None)


@mutation("a cancelled step waits for a new replica that is down")
def cancelled_step_not_rolled_back(replace: Replace) -> None:
    replace(steps, "_roll_back", lambda cluster_map, change, view: None)


@mutation("a change completes while a wiped voter is being refilled")
def completes_during_refill(replace: Replace) -> None:
    replace(steps, "_refill_reason", lambda cluster_map, view: "")


@mutation("a wiped voter is ready while it is being refilled")
def ready_during_refill(replace: Replace) -> None:
    replace(readiness, "is_voting", lambda group: True)


@mutation("new replicas are placed regardless of zones")
def zones_ignored(replace: Replace) -> None:
    original = planner.choose_replicas
    replace(
        planner, "choose_replicas", lambda choices, zone_of, is_alive: original(choices, lambda node: node, is_alive)
    )


# --- empty nodes ---


@mutation("a wiped founder keeps the replicas of its configuration")
def configured_replicas_kept(replace: Replace) -> None:
    replace(ReplicaSet, "_is_obsolete", lambda self, empty, is_uninvited: False)


@mutation("a new replica that restarts empty is taken for a lost disk")
def new_replica_taken_for_lost_disk(replace: Replace) -> None:
    def all_shards(self: ClusterMap, node: str) -> tuple[int, ...]:
        return tuple(shard.id for shard in self.topology.shards_of(node))

    replace(ClusterMap, "established_shards", all_shards)


def _ignore_invitations(replace: Replace) -> None:

    @wrap(replace, Vetting, "_may_replace_data")
    def may_replace_data(original: Any, self: Vetting) -> bool:
        groups = self._groups
        self._groups = {shard: group for shard, group in groups.items() if group.log.last_index > 1}
        result = original(self)
        self._groups = groups
        return result


@mutation("an invited replica that restarts empty is taken for a lost disk")
def invited_replica_taken_for_lost_disk(replace: Replace) -> None:
    _ignore_invitations(replace)


@mutation("a survivor that restarts before it is refilled waits for every node")
def invited_survivor_suspended(replace: Replace) -> None:
    _ignore_invitations(replace)


# --- recovery ---


@mutation("a recovery keeps a log that is not the most recent")
def oldest_log_recovered(replace: Replace) -> None:
    original = plan._place
    replace(plan, "_place", lambda *args: original(*args)[::-1])


@mutation("a recovery drops the entries that are not applied")
def unapplied_entries_not_recovered(replace: Replace) -> None:
    original = survey._read_replica
    replace(survey, "_read_replica", lambda path, _log, *args: changed(original(path, None, *args), is_intact=True))


@mutation("a recovery keeps the lost voters")
def lost_voters_kept(replace: Replace) -> None:
    @wrap(replace, rewrite, "_make_only_voter")
    def keep(original: Any, shard: int, replica: Any, configuration: Configuration, *args: Any) -> None:
        original(shard, replica, changed(configuration, voters=dict.fromkeys(replica.voters, "")), *args)


@mutation("a recovery reuses a recorded term")
def recovered_in_old_term(replace: Replace) -> None:
    def force(shard_log: Any, _identity: Any, configuration: Configuration, _term: int) -> int:
        shard_log.setCurrentTerm(0, None)
        shard_log.add(configuration.to_entry(), shard_log.last_index + 1, 0)
        return int(shard_log.last_index)

    replace(rewrite, "force_configuration", force)


@mutation("a recovery does not fence off the old members")
def old_members_not_fenced(replace: Replace) -> None:
    @wrap(replace, plan, "make_plan")
    def make_plan(original: Any, survivors: Any) -> plan.RecoveryPlan:
        made = original(survivors)
        return changed(made, map=changed(made.map, former_clusters=()))
