"""Each excuse of the simulation covers its cause, and nothing else."""

from __future__ import annotations

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from tests.sim import __main__ as command_line
from tests.sim.checks import final_checks, intact_copies, list_check
from tests.sim.checks.excuses import Cause, Excuses
from tests.sim.checks.invariants import Broken
from tests.sim.checks.linearizable import check
from tests.sim.checks.model import Failure
from tests.sim.faults import degraded
from tests.sim.faults.corrupt_replicas import Flip
from tests.sim.parameters import Parameters
from tests.sim.simulation import Result
from tests.sim.workloads import slow_senders
from tests.sim.workloads.client_caches import CachedKeys, CachingWriter
from tests.sim.workloads.client_tasks import Disconnected
from tests.sim.workloads.clients import CORRUPT_VALUE, Client
from tests.sim.workloads.effect_order import Action, Inbox, Pipeline, Subscription
from tests.sim.workloads.job_queues import JobQueue
from tests.sim.workloads.message_order import Delivery, Request, Session
from tests.sim.world import World
from tests.support.histories import op


@pytest.fixture
def world(tmp_path):
    """A world whose nodes are not started."""
    world = World(0, Parameters(corrupts=True), tmp_path)
    world.now = 10.0
    return world


def test_an_undecided_history_fails(world, monkeypatch):
    monkeypatch.setattr(final_checks, "CHECK_STEPS_MAX", 1)
    world.history.operations += [op("SET k a", 1, 2, "OK"), op("GET k", 3, 4, b"a")]
    with pytest.raises(final_checks.Undecided):
        final_checks._check_history(world, [])


def test_the_summary_counts_excuses_and_undecided_seeds(monkeypatch, capsys):
    monkeypatch.setattr(
        command_line, "run", lambda seed: Result(seed, "Undecided", "", 0, 0, 0, 0, {}, {}, {"flush": 3})
    )
    assert command_line.run_all(range(1, 3)) == 1
    assert "excuses: flush 6\n2 seeds, 2 failed (2 undecided)" in capsys.readouterr().out


def test_many_unknown_operations_do_not_keep_the_search_in_a_dead_end():
    history = [op(f"HINCRBY h {field} 1", 0) for field in range(20)]
    history += [op("HINCRBY h x 1", 1, 2, 1), op("HSET h x 2", 3, 4, 0), op("HSET h x 3", 3, 5, 0)]
    assert check([*history, op("HGET h x", 6, 7, b"2")], steps_max=1000).is_linearizable


@pytest.mark.parametrize(
    ("others", "is_excused"),
    [
        ([op("FLUSHALL", 5, 6, "OK")], True),
        ([op("FLUSHALL", 1)], True),
        ([op("FLUSHALL", 1, 2, "OK")], False),
        ([op("FLUSHALL", 5, 6, Failure("CLUSTERDOWN"))], False),
        ([op("FLUSHALL", 1, 5, "OK"), op("LRANGE q 0 -1", 6, 7, [b"a"])], False),
        ([op("LPOP q", 1)], True),
        ([op("LPOP other", 1)], False),
    ],
)
def test_only_what_could_have_removed_an_element_excuses_its_absence(others, is_excused):
    excuses = Excuses()
    assert any(list_check.violations([op("RPUSH q a", 3, 4, 1), *others], [], excuses, last_flush_at=5)) != is_excused
    assert excuses.counts.total() == is_excused


def test_an_unanswered_flush_excuses_no_element_that_was_pushed_after_its_execution():
    assert any(list_check.violations([op("FLUSHALL", 1), op("RPUSH q a", 3, 4, 1)], [], Excuses(), last_flush_at=2))


@pytest.mark.parametrize(
    ("lists", "is_valid"),
    [("ab", True), ("b", True), ("b ab", True), ("b ba", False), ("a", False), ("b aab", False), ("b ab b", False)],
)
def test_an_abandoned_pop_may_only_pop_once_and_push_back(lists, is_valid):
    pop = op("BLPOP q 0", 3)
    pop.is_abandoned = True
    reads = [op("LRANGE q 0 -1", at, at + 0.5, list(map(str.encode, each))) for at, each in enumerate(lists.split(), 4)]
    assert check([op("RPUSH q a b", 1, 2, 2), pop, *reads]).is_linearizable == is_valid


@pytest.mark.parametrize(
    ("is_overdue", "fault", "is_excused"),
    [
        (True, (Cause.DISK_FAULT, 10, "b"), True),
        (True, (Cause.DISK_FAULT, 1, "b"), False),
        (True, (Cause.LEADER_CHANGE, 10, "b"), False),
        (False, (Cause.PAUSE, 10, "a"), True),
        (False, (Cause.PAUSE, 10, "b"), False),
        (False, (Cause.PAUSE, 12, "a"), False),
        (False, (Cause.DISK_FAULT, 10, "a"), False),
    ],
)
def test_only_an_overlapping_fault_excuses_a_late_message(world, is_overdue, fault, is_excused):
    world.excuses.note(*fault)
    session = Session(world, 0, "writer")
    session.requests = [Request(number, -1, [], [b"k"], "applied", is_overdue, 10, 11) for number in range(2)]
    session.deliveries.append(Delivery("subscriber", "a", [1, 0]))
    assert any(session.violations()) != is_excused


@pytest.mark.parametrize(
    ("keys", "subscribed_at", "is_excused"), [([b"k"], 10.5, True), ([b"k"], 9, False), ([], 11, False)]
)
def test_a_transaction_from_before_the_subscription_may_have_a_late_message(world, keys, subscribed_at, is_excused):
    session = Session(world, 0, "writer")
    session.requests = [Request(number, -1, [], keys, "applied", False, 10, 11) for number in range(2)]
    session.deliveries.append(Delivery("subscriber", "a", [1, 0], subscribed_at))
    assert any(session.violations()) != is_excused


@pytest.mark.parametrize(
    ("delay_s", "invalidated", "fault", "error"),
    [
        (3, [b"k"], (Cause.PAUSE, 11), Disconnected),
        (3, [b"k"], (Cause.PAUSE, 1), Broken),
        (3, [b"k"], (Cause.LEADER_CHANGE, 11), Broken),
        (0, None, (Cause.PAUSE, 10), None),
        (0, None, (Cause.PAUSE, 1), Broken),
    ],
)
def test_only_a_fault_excuses_a_slow_reply_or_a_late_full_invalidation(world, delay_s, invalidated, fault, error):
    world.excuses.note(*fault, "a")
    writer = CachingWriter(world, "writer", CachedKeys())
    writer.socket = SimpleNamespace(node=world.nodes["a"], sendall=len)
    writer.rng = SimpleNamespace(choice=lambda options: options[-1])  # pipelines a command
    writer._cache, writer._is_broadcast = {b"k": 0}, False
    output = iter([b"OK", 1, [b"invalidate", invalidated], b"PONG"])

    def receive(_seconds):
        world.now += delay_s
        yield delay_s
        return next(output)

    writer.receive = receive
    with pytest.raises(error) if error else nullcontext():
        list(writer._overwrite([b"k"], [[b"SET", b"k", b"1"]]))


@pytest.mark.parametrize(
    ("fault", "logged", "late_output", "is_excused"),
    [
        ((Cause.NODE_DOWN, 10.5, "a"), "", b"", True),
        ((Cause.NODE_DOWN, 20, "a"), "", b"", False),
        ((Cause.PAUSE, 10, "a"), "", b"$4\r\njob1\r\n", True),
        ((Cause.PAUSE, 10, "a"), "", b"", False),
        ((Cause.CLOSED_LINK, 10, "a"), "job1", b"", True),
        ((Cause.CLOSED_LINK, 10, "a"), "job2", b"", False),
        ((Cause.CLOSED_LINK, 1, "a"), "job1", b"", False),
    ],
)
def test_an_abandoned_pop_may_lose_only_an_element_that_a_fault_has_hit(world, fault, logged, late_output, is_excused):
    world.excuses.note(*fault)
    queue = JobQueue(world, "jobs", 0, SimpleNamespace(node=world.nodes["a"], received=late_output, discarded=b""))
    queue.operations = [op("LPUSH q job1", 10, 10, 1), op("BRPOP q", 10)]
    queue.closed_during_pause = fault[0] is Cause.PAUSE
    if logged:
        world.logs.append({"event": "undelivered_element", "keys": [queue.waiting.decode()], "elements": [logged]})
    assert any(queue.violations([])) != is_excused


@pytest.mark.parametrize(
    ("pending", "is_excused"),
    [("BRPOP {} 0", True), ("RPUSH {} job1", True), ("RPUSH {} job2", False), ("BRPOP other 0", False)],
)
def test_a_node_that_dies_late_may_lose_only_an_element_that_was_pending(world, pending, is_excused):
    queue = JobQueue(world, "jobs", 0, SimpleNamespace(node=world.nodes["a"]))
    queue.operations = [op("LPUSH q job1", 10, 10, 1), op("BRPOP q", 10)]
    world.nodes["a"].pending_at_death = [pending.format(queue.waiting.decode()).encode().split()]
    assert any(queue.violations([])) != is_excused


@pytest.mark.parametrize("key", [b"list", b"string"])
@pytest.mark.parametrize("outcome", ["unknown", "applied"])
def test_no_write_may_be_late(key, outcome):
    requests = [
        slow_senders.Request(label, key, [[b"WRITE"]], outcome=each)
        for label, each in ((b"1", outcome), (b"2", "applied"))
    ]
    final = ([b"2", b"1"], None) if key == b"list" else ([], b"1")
    history = slow_senders.SlotHistory("client", b"list", b"string", requests)
    assert any(history.violations(*final))


def test_a_corruption_error_needs_a_leader_without_an_intact_copy_at_that_time(world):
    client, world.lacked_intact_copy_at = Client(world, 0), 5
    client._complete(op("GET k", 4), Exception(CORRUPT_VALUE))
    with pytest.raises(Broken, match="an intact replica"):
        client._complete(op("GET k", 6), Exception(CORRUPT_VALUE))


@pytest.mark.parametrize(
    ("fault", "is_excused"),
    [
        ((Cause.PAUSE, "c"), True),
        ((Cause.SILENT_CUT, "a"), True),
        ((Cause.PAUSE, "b"), False),
        ((Cause.DISK_FAULT, "a"), False),
        ((Cause.LEADER_CHANGE, "c"), False),
    ],
)
def test_a_leader_may_disregard_an_intact_copy_only_during_a_fault(world, monkeypatch, fault, is_excused):
    """Node `a` leads, and only `c` has the key."""
    monkeypatch.setattr(intact_copies, "able_successors", lambda _group: [])
    leadership = SimpleNamespace(leads=True, shard=0, group=SimpleNamespace(id="a", other_voters="bc"))
    world.corruption.flips.append(Flip(world.nodes["b"], 0, "file", 0, 0, frozenset({(0, b"k")})))
    cause, node = fault
    world.excuses.note(cause, world.now, node)
    assert intact_copies.lacks_intact_copy(world, leadership, b"k") == is_excused


@pytest.mark.parametrize(
    ("leader", "prepared", "has_majority", "is_excused"),
    [
        ("b", (True, True), False, True),
        ("a", (True, True), False, False),
        ("b", (True, False), False, False),
        ("b", (False, True), False, False),
        ("b", (True, True), True, False),
    ],
)
def test_a_failed_write_needs_a_healthy_leader_whose_round_waits_for_shard_0(
    tmp_path, monkeypatch, leader, prepared, has_majority, is_excused
):
    """Node `a` is degraded. `prepared` is the state of shard 1 before and after the write, which fails."""
    world = World(0, Parameters(shards=2), tmp_path)
    locks = SimpleNamespace(has_intent=prepared[0])
    world.leader_of = lambda _shard: SimpleNamespace(node=leader, machine=SimpleNamespace(locks=locks))
    monkeypatch.setattr(degraded, "_has_healthy_majority", lambda _world, shard, _victim: shard or has_majority)
    monkeypatch.setattr(degraded, "is_written", lambda *_: setattr(locks, "has_intent", prepared[1]))
    assert degraded._is_served(world, 1, "c", world.nodes["a"]) == is_excused
    assert world.excuses.counts.total() == is_excused


def test_a_replica_lacks_only_the_keys_that_were_corrupted_on_it(world):
    world.corruption.flips.append(Flip(world.nodes["b"], 0, "file", 0, 0, frozenset({(0, b"k")})))
    assert world.corruption.has_hit("b", 0, b"k")
    assert not world.corruption.has_hit("b", 0, b"other")
    assert not world.corruption.has_hit("c", 0, b"k")


@pytest.mark.parametrize(
    ("order", "is_valid"),
    [("0123", True), ("0312", True), ("01", True), ("1023", False), ("0213", False), ("123", False), ("001", False)],
)
def test_a_message_follows_earlier_effects_and_precedes_the_later_ones_of_its_transaction(order, is_valid):
    actions = [Action(b"k", slot, request, "applied") for slot, request in ((0, 0), (None, 1), (1, 1), (2, 2))]
    inbox = Inbox(Subscription("a"), "notification", set(actions), [actions[int(at)] for at in order])
    assert any(Pipeline("publisher", actions, 0, [inbox]).violations(Excuses())) != is_valid


@pytest.mark.parametrize(
    ("order", "cause", "node", "is_excused"),
    [
        ("021", Cause.PAUSE, "b", True),
        ("021", Cause.PAUSE, "c", False),
        ("102", Cause.PAUSE, "b", False),
        ("102", Cause.CLOSED_LINK, "b", False),
        ("102", Cause.LEADER_CHANGE, "b", True),
        ("12", Cause.CLOSED_LINK, "a", False),
        ("02", Cause.SLOW_LINK, "a", False),
        ("", Cause.CLOSED_LINK, "a", False),
        ("01", Cause.PAUSE, "a", False),
    ],
)
def test_a_late_push_needs_a_matching_fault_on_its_way_and_a_lost_one_a_disconnect(
    world, order, cause, node, is_excused
):
    """Node b sends two notifications of one slot, and then a message, to node a."""
    world.excuses.note(cause, 10, node)
    actions = [Action(b"k", slot, request, "applied") for request, slot in enumerate((0, 0, None))]
    pushes = [actions[int(at)] for at in order]
    inbox = Inbox(Subscription("a", idle_at=20), "notification", set(actions), pushes, last_push_at=11)
    assert any(Pipeline("publisher", actions, 10, [inbox], 11, {"b"}).violations(world.excuses)) != is_excused
