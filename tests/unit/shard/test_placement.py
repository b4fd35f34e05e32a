"""Leader placement: on the node that receives nearly all commands, and otherwise on the preferred replica."""

from __future__ import annotations

from math import ceil

import pytest

from respkv.shard.replica.placement import AGREEING_SAMPLES, BOUNCE_BACKOFFS, Placement
from respkv.tunables import DEFAULT_TUNABLES

REPLICAS = ("a", "b", "c")
BACKOFF_S = DEFAULT_TUNABLES.placement_backoff_s
BUSY_PER_S = int(DEFAULT_TUNABLES.placement_busy_per_s)
SAMPLE_EVERY_S = DEFAULT_TUNABLES.placement_sample_every_s
QUIET_SAMPLES = ceil(DEFAULT_TUNABLES.placement_quiet_s / SAMPLE_EVERY_S)


class Leader:
    """A leader that samples its command counts at every sampling interval."""

    def __init__(self, node: str, transferred_by: str | None = None) -> None:
        self.now = 100.0
        self.placement = Placement(REPLICAS, DEFAULT_TUNABLES)
        self.lead(node, transferred_by)

    def lead(self, node: str, transferred_by: str | None = None) -> None:
        self.placement.begin(node, transferred_by, self.now)

    def sample(self, times: int = 1, **rates: int) -> str:
        """Takes `times` samples of `rates` (commands per second by node) and returns the target node."""
        for _ in range(times):
            self.now += SAMPLE_EVERY_S
            self.placement.sample(rates, self.now)
        return self.placement.target


@pytest.mark.parametrize(
    ("rates", "target"),
    [
        pytest.param({"b": 2000}, "b", id="all at one node"),
        pytest.param({"a": 250, "b": 600, "c": 150}, "a", id="most, but not nearly all"),
        pytest.param({"a": 150, "b": 800, "c": 50}, "b", id="nearly all"),
        pytest.param({"a": 700, "b": 700, "c": 700}, "a", id="spread"),
        pytest.param({"d": 2000}, "a", id="all at a node that holds no replica"),
        pytest.param({"a": 2000}, "a", id="all at the preferred one"),
        pytest.param({"b": BUSY_PER_S - 1}, "a", id="few"),
        pytest.param({}, "a", id="none"),
    ],
)
def test_leadership_moves_to_the_node_that_receives_nearly_all_commands(rates: dict[str, int], target: str) -> None:
    assert Leader("a").sample(AGREEING_SAMPLES, **rates) == target
    assert Leader("c").sample(max(AGREEING_SAMPLES, QUIET_SAMPLES), **rates) == target


@pytest.mark.parametrize("between", [{"a": 700, "b": 700, "c": 700}, {"b": 10}, {}])
def test_consecutive_samples_must_agree(between: dict[str, int]) -> None:
    leader = Leader("a")
    for _ in range(5):
        assert leader.sample(AGREEING_SAMPLES - 1, b=2000) == "a"
        assert leader.sample(1, **between) == "a"


def test_moved_leadership_stays_while_its_node_receives_most_commands() -> None:
    leader = Leader("b", "a")
    assert leader.sample(AGREEING_SAMPLES, b=2000) == "b"
    assert leader.sample(10, a=400, b=600) == "b"
    assert leader.sample(AGREEING_SAMPLES - 1, a=600, b=400) == "b"
    assert leader.sample(1, a=600, b=400) == "a"


def test_a_simple_majority_of_commands_does_not_keep_an_elected_leader() -> None:
    """The lower `STAY_SHARE` applies only to a node that has reached `MOVE_SHARE` before."""
    leader = Leader("b")
    assert leader.sample(AGREEING_SAMPLES - 1, a=400, b=600) == "b"
    assert leader.sample(1, a=400, b=600) == "a"


def test_leadership_follows_the_load_from_node_to_node() -> None:
    leader = Leader("b", "a")
    assert leader.sample(AGREEING_SAMPLES, b=2000) == "b"
    assert leader.sample(AGREEING_SAMPLES, c=2000) == "c"


def test_leadership_returns_to_the_preferred_replica_after_a_quiet_period() -> None:
    leader = Leader("b")
    assert leader.sample(QUIET_SAMPLES - 1, b=3) == "b"
    assert leader.sample(AGREEING_SAMPLES, b=2000) == "b"
    assert leader.sample(QUIET_SAMPLES - 1) == "b"
    assert leader.sample() == "a"


def test_a_late_sample_is_scaled_to_commands_per_second() -> None:
    leader = Leader("a")
    for _ in range(AGREEING_SAMPLES):
        leader.now += 9 * SAMPLE_EVERY_S
        leader.sample(b=9 * BUSY_PER_S)
    assert leader.placement.target == "a"


def test_a_sample_is_due_once_per_interval() -> None:
    leader = Leader("a")
    assert not leader.placement.is_due(leader.now + 0.9 * SAMPLE_EVERY_S)
    assert leader.placement.is_due(leader.now + SAMPLE_EVERY_S)
    leader.sample()
    assert not leader.placement.is_due(leader.now + 0.9 * SAMPLE_EVERY_S)


def test_a_new_leader_starts_without_samples_and_targets_itself() -> None:
    leader = Leader("a")
    assert leader.sample(AGREEING_SAMPLES, b=2000) == "b"
    leader.lead("a", "b")
    assert leader.sample(AGREEING_SAMPLES - 1, b=2000) == "a"
    leader.lead("c")
    assert leader.sample(1, b=2000) == "c"


def test_transfers_back_off_from_the_previous_leader_and_after_a_failed_transfer() -> None:
    leader = Leader("b", "a")
    leader.placement.reset_target()
    assert leader.placement.target == "a"
    assert leader.placement.is_backing_off(leader.now + BACKOFF_S - 0.1)
    assert not leader.placement.is_backing_off(leader.now + BACKOFF_S)
    leader.sample(AGREEING_SAMPLES, c=2000)
    assert not leader.placement.is_backing_off(leader.now), "c is not the previous leader"
    leader.placement.note_transfer(leader.now)
    assert leader.placement.is_backing_off(leader.now + BACKOFF_S - 0.1)
    assert not leader.placement.is_backing_off(leader.now + BACKOFF_S)
    leader.lead("b")
    assert not leader.placement.is_backing_off(leader.now)


def test_reset_target_selects_the_preferred_replica_immediately() -> None:
    leader = Leader("b", "c")
    assert leader.sample(AGREEING_SAMPLES, b=2000) == "b"
    leader.placement.reset_target()
    assert leader.placement.target == "a"


def backoff_after_transfer(leader: Leader, back_after_s: float, returned_by: str = "a") -> float:
    """Lets b transfer leadership to a and get it back, and returns how long it then keeps it."""
    leader.placement.reset_target()
    leader.placement.note_transfer(leader.now)
    leader.now = since = leader.now + back_after_s
    leader.lead("b", returned_by)
    leader.placement.reset_target()
    while leader.placement.is_backing_off(leader.now):
        leader.now += 1
    return (leader.now - since) / BACKOFF_S


def test_each_consecutive_bounce_doubles_the_backoff_up_to_a_limit() -> None:
    leader = Leader("b", "a")
    assert [backoff_after_transfer(leader, 2) for _ in range(6)] == [2, 4, 8, 16, 32, 32]
    assert backoff_after_transfer(leader, BOUNCE_BACKOFFS * BACKOFF_S) == 1
    assert backoff_after_transfer(leader, 2, returned_by="c") == 0
    assert backoff_after_transfer(leader, 2) == 2
