"""Directed scripts: schedules in which one rule of `docs/internals/membership.md` matters.

Random faults rarely produce these schedules. Each script runs in place of them, with the usual clients, invariants and
final checks; the seed still determines all delays. Node `a` holds shard 0 and is left alone, so that the map can always
be changed. The script works on shard 1, which is founded on `b` and may use `b` to `f`.

Scripts write shard 1's target into the map directly. The planner would refuse some of these targets or wait with them,
but the shard must be safe with any sequence of targets.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from respkv.cluster.map import NEWEST_VERSION, ClusterMap
from respkv.control.planning.planner import Decision, Plan
from respkv.keyspace.hash_slot import slot_of
from respkv.raft.log import NO_OP, VoterStatus
from respkv.raft.messages import (
    ACK,
    APPEND,
    DISMISSAL,
    INTRODUCED,
    INVITATION,
    PREVOTE,
    REPLICA_KIND_MAX,
    TIMEOUT_NOW,
    VOTED,
)
from respkv.raft.snapshot import CHUNK_BYTES
from tests.sim.clients import Client
from tests.sim.data_loss import wipe
from tests.sim.invariants import Broken

if TYPE_CHECKING:
    from tests.sim.changes import Operator
    from tests.sim.replica import SimReplica
    from tests.sim.world import World

SHARD = 1
ALL = "bcdef"
WAIT_S = 6.0
WRITE_S = 0.3  # the latency limit of `Stage.write`, which is below the minimum election timeout

# The parameters that the scripts expect.
PARAMETERS: dict[str, Any] = {
    "nodes": 6, "shards": 2, "replicas": 1, "read_mode": "lease", "leader_stays": False, "return_after_s": 1e9,
    "drop": 0.0, "duplicate": 0.0, "reorder": 0.0, "again": 0.0, "drift": 0.0, "wall_skew_s": 0.0,
    "sync_s": (0.0005, 0.004), "latency_s": (0.0005, 0.003), "timeout_ms": 1000, "segment_bytes": 1 << 16,
    "journal_keep_bytes": 1 << 20, "window_bytes": 8 << 20, "message_bytes": 1 << 20, "value_bytes": (1,),
    "clients": 2, "think_s": 0.1, "pipeline_max": 1, "keys": 8, "kinds": ("counter",),
}  # fmt: skip


class Stage:
    """The controls of a script. Sets of nodes are strings of their names."""

    def __init__(self, world: World, operator: Operator) -> None:
        self.world = world
        self._operator = operator
        self._drops: list[tuple[str, str, tuple[int, ...]]] = []
        self._latest: dict[tuple[str, int], tuple[str, Any]] = {}  # by receiver and kind: the sender and the message
        world.network.passes = self._passes
        world.change_step = self._check_marks
        self.wait(lambda: world.cluster_map.version == NEWEST_VERSION, "the cluster is founded")
        world.change_step = lambda _node, _kind: None

    def _check_marks(self, _node: object, _kind: str) -> None:
        if unmarked := [
            name for name, node in self.world.nodes.items() if node.core.maps.marked_version < NEWEST_VERSION
        ]:
            raise Broken(f"the version is being raised, but an older release could still open {unmarked}")

    def replica(self, name: str) -> SimReplica:
        return self.world.nodes[name].replicas[SHARD]

    def has_replica(self, name: str) -> bool:
        return SHARD in self.world.nodes[name].replicas

    def wait(self, condition: Callable[[], bool], what: str) -> None:
        self.world.run_until(condition, WAIT_S, what)

    # -- messages

    def _passes(self, source: str, target: str, message: Any) -> bool:
        kind = message[0]
        if kind > REPLICA_KIND_MAX or message[1] != SHARD:
            return True
        self._latest[target, kind] = source, message
        return not any(
            source in sources and target in targets and (not kinds or kind in kinds)
            for sources, targets, kinds in self._drops
        )

    def drop(self, sources: str, targets: str, *kinds: int) -> None:
        """Drops the shard's Raft messages of these kinds, or all of them. The links stay up."""
        self._drops.append((sources, targets, kinds))

    def isolate(self, names: str) -> None:
        """Drops the shard's Raft messages between these nodes and all others."""
        rest = "".join(name for name in ALL if name not in names)
        self.drop(names, rest)
        self.drop(rest, names)

    def heal(self) -> None:
        self._drops.clear()

    def capture(self, target: str, kind: int) -> Callable[[], None]:
        """Returns a function that delivers the latest message of this kind to `target`, whether or not it arrived."""
        self.wait(lambda: (target, kind) in self._latest, f"{target} is sent a message of kind {kind}")
        world, node, (source, message) = self.world, self.world.nodes[target], self._latest[target, kind]
        return lambda: world.at(world.now, node, lambda: node.deliver(source, message))

    # -- members and leaders

    def set_target(self, names: str) -> None:
        """Assigns the shard to these nodes in the map."""

        def request(current: ClusterMap, _view: object) -> Decision:
            topology = current.topology.with_replicas(SHARD, tuple(names))
            return Decision(Plan(title=f"target {names}", lines=()), replace(current, topology=topology))

        self._operator.submit(self.world.nodes["a"], request)

    def wait_for_voters(self, names: str) -> None:
        def is_committed() -> bool:
            leader = self.world.leader_of(SHARD)
            return leader is not None and leader.group.committed_configuration.voters.keys() == set(names)

        self.wait(is_committed, f"the voters are {names}")

    def change_to(self, names: str) -> None:
        """Assigns the shard to these nodes, and waits until exactly they hold it."""
        self.set_target(names)
        self.wait_for_voters(names)
        self.wait(lambda: self.world.is_at_target(SHARD), f"the replicas are {names}")

    def change_until(self, names: str, step: str, then: Callable[[], None]) -> None:
        """Starts a change, and calls `then` as soon as the leader has taken `step`, before it has sent anything."""
        taken = []

        def on_step(node: object, kind: str) -> None:
            if kind == step and not taken:
                taken.append(kind)
                then()

        self.world.change_step = on_step
        self.set_target(names)
        self.wait(lambda: bool(taken), step)

    def wait_for_leader(self, names: str) -> None:
        self.wait(lambda: any(self.replica(name).group.leader for name in names), f"one of {names} leads")

    def expect_commits(self) -> None:
        """Checks that the shard is available: after a leader without a majority has stepped down, one is left."""
        self.world.run(1.0)
        self.wait(
            lambda: any(replica.group.readable for replica in self.world.replicas_of(SHARD)), "the shard is available"
        )

    def write(self, through: str, value: bytes = b"value") -> None:
        """Sets a new key of the shard through this node, and checks that the write is acknowledged within `WRITE_S`."""
        world = self.world
        client = Client(world, len(world.clients))
        client.stopped = True
        client.connect(world.nodes[through])
        world.clients.append(client)
        keys = (b"directed%d.%d" % (client.number, number) for number in itertools.count())
        client.send([[b"SET", next(key for key in keys if world.topology.slots[slot_of(key)] == SHARD), value]])
        (operation,) = client.waiting
        world.run_until(lambda: operation.outcome == "applied", WRITE_S, "a write is acknowledged")

    def lose_data(self, name: str) -> None:
        """Makes a replica discard its data and its log, as it does when it finds corruption."""
        replica = self.replica(name)
        self.world.act(self.world.nodes[name], lambda: replica._start_over(replica.store.quarantine))


SCRIPTS: dict[str, Callable[[Stage], None]] = {}


def script(function: Callable[[Stage], None]) -> Callable[[Stage], None]:
    SCRIPTS[function.__name__] = function
    return function


def run(world: World, operator: Operator) -> None:
    """Runs the script that the parameters name."""
    stage = Stage(world, operator)
    SCRIPTS[world.parameters.script](stage)
    stage.heal()


# -- overlapping majorities


@script
def shrink_in_a_partition(stage: Stage) -> None:
    """The leader is cut off as it starts to remove both other voters, which elect a leader and overwrite its entry."""
    stage.change_to("bcd")
    stage.change_until("b", "removal_appended", lambda: stage.isolate("b"))
    stage.wait_for_leader("cd")


@script
def two_leaders_remove_each_other(stage: Stage) -> None:
    """Only b has its removal of e. Then e leads and reaches only c, and finally b campaigns with d."""
    stage.change_to("bcde")
    stage.change_until("cd", "removal_appended", lambda: stage.isolate("b"))
    stage.drop("cd", ALL, PREVOTE)
    stage.drop("e", "d", APPEND)
    stage.wait_for_leader("e")
    stage.world.run(0.4)
    stage.heal()
    stage.isolate("bd")
    stage.world.run(3.0)


@script
def power_loss_after_growing(stage: Stage) -> None:
    """The only voter promotes two others, loses power, and returns without reaching them."""
    world, node = stage.world, stage.world.nodes["b"]

    def slow_down() -> None:
        stage.drop(ALL, "b", ACK)  # b would store a committed configuration outside its log
        if world.parameters.appendfsync == "always":
            node.sync_s = (1.0, 1.0)

    stage.change_until("bcd", "promotion_appended", slow_down)
    world.run(0.1)
    node.kill(power=True)
    stage.isolate("b")
    node.sync_s = world.sync_s
    node.start()
    world.run(2.0)


@script
def power_loss_on_a_follower(stage: Stage) -> None:
    """A follower loses entries that it has acknowledged without a sync. Its directory is no old copy for that."""
    stage.change_to("bcd")
    stage.world.run(2.0)
    stage.world.nodes["d"].kill(power=True, keeps_some=False)
    stage.world.nodes["d"].start()
    stage.world.run(1.0)


@script
def pause_after_growing(stage: Stage) -> None:
    """The only voter promotes two others and is paused before it hears from them. They must elect a leader."""
    stage.change_until("bcd", "promotion_appended", lambda: stage.drop(ALL, "b", ACK))
    stage.world.run(0.2)
    stage.world.nodes["b"].pause(WAIT_S)
    stage.wait_for_leader("cd")


@script
def restart_before_the_first_entry(stage: Stage) -> None:
    """The founder restarts with a changed map before its log holds a configuration entry."""
    node = stage.world.nodes["b"]
    stage.replica("b").membership.tick = lambda: None  # type: ignore[method-assign]
    stage.set_target("c")
    stage.wait(lambda: node.core.maps.current.has_changed, "b has the new map")
    node.kill()
    node.start()
    stage.wait_for_voters("c")


@contextmanager
def _ticking_only_while_suspended(stage: Stage) -> Iterator[None]:
    """Has the leader look for its next step only while a command is suspended, which takes no simulated time."""
    leader = stage.replica("b")
    tick, on_suspended = leader.membership.tick, leader.leader_role._on_suspended

    def suspended() -> None:
        stage.world.later(0.0, lambda: tick() if leader.leader_role.is_suspended else None)
        on_suspended()

    leader.membership.tick = lambda: None  # type: ignore[method-assign]
    leader.leader_role._on_suspended = suspended  # type: ignore[method-assign]
    yield
    del leader.membership.tick, leader.leader_role._on_suspended


@script
def ticks_during_slow_commands(stage: Stage) -> None:
    stage.change_to("bcd")
    with _ticking_only_while_suspended(stage):
        _write_configuration_entries(stage, 25)


@script
def change_under_continuous_slow_commands(stage: Stage) -> None:
    with _ticking_only_while_suspended(stage):
        stage.change_to("bc")


@script
def ticks_during_chunked_appends(stage: Stage) -> None:
    """The clients start after the change, because their chunks would outpace a new replica."""
    stage.change_to("bcd")
    stage.world.clients += [Client(stage.world, number) for number in range(2)]
    _write_configuration_entries(stage, 5)


def _write_configuration_entries(stage: Stage, count: int) -> None:
    """Raises the epoch repeatedly. The leader writes an entry for each, although the members stay the same."""
    for _ in range(count):
        stage.set_target("bcd")
        stage.world.run(0.2)


# -- non-voters


def _add_non_voters(stage: Stage, voters: str, non_voters: str) -> None:
    """Adds non-voters that acknowledge entries, but are not promoted because they never learn that they are filled."""
    stage.drop(ALL, non_voters, INTRODUCED)
    stage.set_target(voters + non_voters)
    stage.wait(
        lambda: all(stage.replica("b").group.matched(name) for name in non_voters), "the non-voters have entries"
    )


@script
def leader_left_with_non_voters(stage: Stage) -> None:
    """The leader reaches only two non-voters, and must step down."""
    stage.change_to("bcd")
    _add_non_voters(stage, "bcd", "ef")
    stage.isolate("bef")
    stage.wait_for_leader("cd")
    stage.wait(lambda: not stage.replica("b").group.leader, "b steps down")


@script
def paused_leader_with_non_voters(stage: Stage) -> None:
    """The leader reaches only two non-voters, and is paused just before it would step down."""
    stage.change_to("bcd")
    _add_non_voters(stage, "bcd", "ef")
    stage.isolate("bef")
    stage.world.run(0.38)
    stage.world.nodes["b"].pause(WAIT_S)
    stage.wait_for_leader("cd")


@script
def only_voter_with_a_slow_disk(stage: Stage) -> None:
    _add_non_voters(stage, "b", "c")
    stage.world.nodes["b"].sync_s = (0.2, 0.3)
    stage.world.run(2.0)


def _add_filled_non_voters(stage: Stage, voters: str, non_voters: str) -> None:
    """Adds non-voters that have all the data and may vote, and keeps the leader from promoting them."""
    _add_non_voters(stage, voters, non_voters)
    stage.replica("b").membership.advance = lambda: None  # type: ignore[method-assign]
    stage.heal()
    stage.wait(lambda: all(stage.replica(name).group.votes for name in non_voters), "the non-voters are filled")
    stage.world.run(0.1)


@script
def voter_left_with_non_voters(stage: Stage) -> None:
    """One voter of three is cut off with two non-voters. None of them may be elected."""
    stage.change_to("bcd")
    _add_filled_non_voters(stage, "bcd", "ef")
    stage.isolate("cef")
    stage.world.run(3.0)
    del stage.replica("b").membership.advance


@script
def half_of_the_voters_with_a_non_voter(stage: Stage) -> None:
    """One voter of two is cut off with a non-voter, whose own vote would complete a majority."""
    stage.change_to("bc")
    _add_filled_non_voters(stage, "bc", "e")
    stage.isolate("b")
    stage.world.run(3.0)
    del stage.replica("b").membership.advance


@script
def election_needs_a_new_voter(stage: Stage) -> None:
    """The leader fails when only c knows that d is promoted. Without the vote of d, c cannot be elected."""
    stage.change_to("bc")
    stage.change_until("bcd", "promotion_appended", lambda: stage.drop("b", "d"))
    stage.wait_for_voters("bcd")
    stage.isolate("b")
    stage.wait_for_leader("c")


@script
def wait_with_a_non_voter(stage: Stage) -> None:
    """A write reaches one of two followers and a non-voter. `WAIT 2` would claim that every voter has it."""
    node = stage.world.nodes["b"]
    stage.change_to("bcd")
    _add_non_voters(stage, "bcd", "e")
    stage.drop("b", "d", APPEND)
    stage.write("b")
    leader = stage.replica("b").group
    stage.wait(lambda: leader.matched("e") == leader.log.last_index, "the non-voter has the write")
    counted = node.loop.create_task(node.server.acks.followers([SHARD], 2, lambda: True))
    stage.wait(counted.done, "the followers are counted")
    if counted.result() != 1:
        raise Broken(f"WAIT counts {counted.result()} replicas, but only one voter besides the leader has the write")


# -- leadership transfer


@script
def preferred_leader_is_a_non_voter(stage: Stage) -> None:
    """Leader placement prefers a non-voter. It would not campaign, so a transfer to it would only block writes."""
    _add_filled_non_voters(stage, "b", "c")
    stage.set_target("cb")
    for _ in range(10):
        stage.write("b")
        stage.world.run(0.1)
    del stage.replica("b").membership.advance


@script
def new_map_during_a_transfer(stage: Stage) -> None:
    """The leader receives a new map while its `TIMEOUT_NOW` is delayed on the link to c.

    If it appended an entry now, c would depose it and then lose the election for lack of that entry.
    """
    world, node = stage.world, stage.world.nodes["b"]
    stage.change_to("bcd")
    world.run(0.1)
    stage.drop("b", "c")
    world.act(node, lambda: stage.replica("b").transfers.start("c"))
    timeout_now = stage.capture("c", TIMEOUT_NOW)
    stage.set_target("cbd")
    stage.wait(lambda: node.core.maps.current.placement[SHARD][0] == "c", "b has the new map")
    world.run(0.1)
    timeout_now()
    stage.heal()
    world.run(0.05)
    stage.write("c")


# -- availability


@script
def new_replica_never_catches_up(stage: Stage) -> None:
    """A replacement gets no entries. The shard must still tolerate the failure of one voter."""
    stage.change_to("bcd")
    stage.isolate("e")
    stage.set_target("bce")
    stage.world.run(1.0)
    stage.isolate("c")
    stage.expect_commits()


@script
def new_replica_lags(stage: Stage) -> None:
    """A healthy non-voter with a slow disk is 1,200 entries behind. Writes must not wait for it to catch up."""
    world, leader = stage.world, stage.replica("b").group

    def append_backlog() -> None:
        for _ in range(1200):
            leader.propose(NO_OP)
        leader.pump()

    _add_filled_non_voters(stage, "b", "c")
    world.nodes["c"].sync_s = (0.2, 0.2)
    world.act(world.nodes["b"], append_backlog)
    stage.write("b")
    del stage.replica("b").membership.advance
    world.run(0.25)
    stage.write("b")
    world.nodes["c"].sync_s = world.sync_s
    stage.wait_for_voters("bc")


@script
def new_replica_needs_a_snapshot(stage: Stage) -> None:
    """A non-voter copies an idle shard, so nothing justifies exceeding `snapshot-bytes-per-second`."""
    world, leader = stage.world, stage.replica("b")
    data_bytes = 4 * CHUNK_BYTES
    stage.wait_for_leader("b")
    for _ in range(16):
        stage.write("b", bytes(data_bytes // 16))
    stage.wait(lambda: leader.group.log.base_index > 1, "the log is trimmed")
    stage.set_target("bc")
    stage.wait(lambda: "c" in leader.snapshots.senders, "the snapshot transfer starts")
    started, sender = world.now, leader.snapshots.senders["c"]
    stage.wait(lambda: sender.delivered, "c has the snapshot")
    seconds = world.now - started
    if sender.total_bytes > world.parameters.snapshot_bytes_per_second * seconds + 2 * CHUNK_BYTES:
        raise Broken(f"a snapshot of {sender.total_bytes} bytes is sent in {seconds:.2f} s, which exceeds the limit")


@script
def shrink_onto_a_dead_voter(stage: Stage) -> None:
    """The target keeps a voter that is down, so the healthy one must stay."""
    stage.change_to("bcd")
    stage.isolate("c")
    stage.world.run(0.6)
    stage.set_target("bc")
    stage.world.run(0.5)
    stage.expect_commits()


@script
def shrink_past_a_dead_voter(stage: Stage) -> None:
    """Both a healthy voter and one that is down are to be removed."""
    stage.change_to("bcd")
    stage.isolate("d")
    stage.world.run(0.6)
    stage.set_target("b")
    stage.wait_for_voters("b")


@script
def shrink_during_a_repair(stage: Stage) -> None:
    """Five voters are to become three, one of which is being refilled. The shard must tolerate one more failure."""
    stage.change_to("bcdef")
    stage.drop(ALL, "d", APPEND)
    stage.lose_data("d")
    stage.world.run(0.3)
    stage.set_target("bcd")
    stage.world.run(1.0)
    stage.isolate("c")
    stage.expect_commits()


@script
def leader_is_removed(stage: Stage) -> None:
    stage.change_to("bcd")
    stage.change_to("cd")


@script
def voter_misses_a_change(stage: Stage) -> None:
    """A voter hears nothing while both other voters are replaced. It must follow a leader that it does not know."""
    stage.change_to("bcd")
    stage.isolate("d")
    stage.set_target("efd")
    stage.wait_for_voters("efd")
    stage.world.run(2.0)
    stage.heal()
    stage.wait(lambda: stage.world.is_at_target(SHARD), "d has caught up")


@script
def leader_with_an_old_map(stage: Stage) -> None:
    """A voter whose disk has no room for a new map becomes the leader after a change has completed."""
    stage.change_to("bcd")
    maps = stage.world.nodes["c"].core.maps
    maps.offer = lambda _map: False  # type: ignore[method-assign]
    stage.change_to("bce")
    stage.world.act(stage.world.nodes["b"], lambda: stage.replica("b").group.transfer("c"))
    stage.wait_for_leader("c")
    stage.world.run(1.0)
    del maps.offer


# -- removed replicas


@script
def down_during_its_removal(stage: Stage) -> None:
    """Every member that d knows is replaced while it is down."""
    stage.change_to("bcd")
    stage.world.nodes["d"].kill()
    stage.change_to("ef")
    stage.world.nodes["d"].start()
    stage.wait(lambda: not stage.has_replica("d"), "d drops its replica")


@script
def late_dismissal(stage: Stage) -> None:
    """A replica is removed and added again. The old dismissal arrives when its second removal needs its vote."""
    stage.change_to("bc")
    stage.change_to("b")
    dismiss = stage.capture("c", DISMISSAL)
    stage.change_to("bc")
    stage.drop("b", "c", APPEND)
    stage.set_target("b")
    stage.world.run(0.3)
    dismiss()
    stage.world.run(0.3)
    stage.heal()
    stage.wait_for_voters("b")


def _depose_a_paused_leader(stage: Stage) -> Callable[[], None]:
    """Lets d, e and f elect a leader while b is paused and c is cut off with it.

    Returns a function that repeats the invitation that once admitted d.
    """
    stage.change_to("bc")
    _add_non_voters(stage, "bc", "d")
    invite = stage.capture("d", INVITATION)
    stage.heal()
    stage.change_to("bcdef")
    stage.world.nodes["b"].pause(10 * WAIT_S)
    stage.isolate("bc")
    stage.drop("d", ALL, PREVOTE)
    stage.wait(lambda: any(stage.replica(name).group.readable for name in "ef"), "e or f leads")
    return invite


def _resume_the_deposed_leader(stage: Stage, then: Callable[[], None] = lambda: None) -> None:
    """Gives b the chance to form a majority of its configuration with c and d."""
    stage.heal()
    stage.isolate("bcd")
    stage.drop("b", "d", INVITATION)
    stage.drop("d", "bc", DISMISSAL)
    stage.world.network.partition("abcd", "acdef", notice=True)
    stage.world.nodes["b"].resume()
    for _ in range(10):  # a restarted d has to be vetted by b first
        stage.world.run(0.02)
        then()
    stage.world.run(3.0)


def _remove_d(stage: Stage) -> None:
    stage.set_target("ef")
    stage.wait(lambda: not stage.has_replica("d"), "d drops its replica")
    stage.world.run(0.1)


def _wipe_d(stage: Stage) -> None:
    node = stage.world.nodes["d"]
    wipe(node)
    node.start()
    stage.wait(lambda: node.core.maps.current.has_changed, "d has the map")


@script
def old_invitation_after_a_removal(stage: Stage) -> None:
    invite = _depose_a_paused_leader(stage)
    _remove_d(stage)
    _resume_the_deposed_leader(stage, invite)


@script
def old_invitation_is_ignored(stage: Stage) -> None:
    _add_non_voters(stage, "b", "c")
    invite = stage.capture("c", INVITATION)
    stage.change_to("b")
    stage.world.run(0.1)
    invite()
    stage.world.run(0.1)
    if stage.has_replica("c"):
        raise Broken("an invitation from before its removal has given c a replica")


# -- lost disks


@script
def old_invitation_after_a_disk_loss(stage: Stage) -> None:
    invite = _depose_a_paused_leader(stage)
    stage.isolate("d")
    _wipe_d(stage)
    _resume_the_deposed_leader(stage, invite)


@script
def added_again_after_a_disk_loss(stage: Stage) -> None:
    """Node d is removed, wiped and admitted again, but gets no entries before it meets the deposed leader."""
    _depose_a_paused_leader(stage)
    _remove_d(stage)
    _wipe_d(stage)
    stage.drop("ef", "d", APPEND)
    stage.set_target("efd")
    stage.wait(
        lambda: stage.has_replica("d") and stage.replica("d").group.log.voter_status <= VoterStatus.LEARNER,
        "d is admitted",
    )
    _resume_the_deposed_leader(stage)


@script
def voter_loses_its_disk(stage: Stage) -> None:
    stage.change_to("bcd")
    _wipe_d(stage)
    stage.wait(lambda: stage.world.is_at_target(SHARD), "d is a voter again")


@script
def candidate_loses_its_data(stage: Stage) -> None:
    """A candidate finds corruption and discards its log while the deciding vote is in flight."""
    stage.change_to("bcd")
    stage.isolate("b")
    stage.drop("d", "c", PREVOTE, VOTED)
    term = stage.replica("d").group.term
    stage.wait(lambda: stage.replica("d").group.term > term, "d votes")
    stage.world.run(0.05)
    vote = stage.capture("c", VOTED)
    stage.lose_data("c")
    vote()
    stage.world.run(0.1)
