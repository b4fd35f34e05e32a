"""The clock by which keys expire advances with real time, even if one wall clock is wrong."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from structlog.testing import capture_logs

from respkv.cluster.map import ClusterMap
from respkv.cluster.timeofday import TimeOfDay
from respkv.cluster.topology import Node, Topology
from respkv.constants.tunables import DEFAULT_TUNABLES
from respkv.keyspace import rdb
from respkv.keyspace.values import STRING
from respkv.replies.reply import OK
from respkv.shard.protocol.runs import BY_OP, Ops
from respkv.shard.protocol.transaction import exec_args
from respkv.shard.state.clock import ShardTime
from respkv.shard.state.machine import Machine
from respkv.system.clock import Clock
from tests.support.one_leader import Leader

UNIX_S = 1_700_000_000.0
HOUR_S = 3600.0
YEAR_S = 365 * 24 * HOUR_S
JUMP_ACCEPTED_AFTER_S = DEFAULT_TUNABLES.clock_jump_accepted_after_s


class Clocks:
    """The simulated clocks of one machine. `passes` polls them as often as a node does."""

    def __init__(self) -> None:
        self.running_s = 5000.0
        self.wall_ahead_s = UNIX_S - self.running_s
        self.polls: list[Any] = []
        self.clock = Clock(lambda: self.running_s, self.wall_s)

    def wall_s(self) -> float:
        return self.running_s + self.wall_ahead_s

    def passes(self, seconds: float) -> None:
        for _ in range(round(seconds / 0.025)):
            self.running_s += 0.025
            for poll in self.polls:
                poll()


@pytest.fixture
def clocks() -> Clocks:
    return Clocks()


# -- the time of day


@pytest.fixture
def day(clocks: Clocks) -> TimeOfDay:
    day = TimeOfDay(clock=clocks.clock, tunables=DEFAULT_TUNABLES)
    clocks.polls.append(day.now_ms)
    return day


def error_s(day: TimeOfDay, clocks: Clocks) -> float:
    """Returns how far the time of day is ahead of the true time."""
    return day.now_ms() / 1000 - (clocks.running_s + UNIX_S - 5000)


@pytest.mark.parametrize("jump_s", [HOUR_S, -HOUR_S, YEAR_S])
def test_a_brief_clock_error_changes_nothing(clocks: Clocks, day: TimeOfDay, jump_s: float) -> None:
    for _ in range(3):
        clocks.passes(1)
        clocks.wall_ahead_s += jump_s
        clocks.passes(JUMP_ACCEPTED_AFTER_S - 1)
        assert abs(error_s(day, clocks)) < 0.01
        clocks.wall_ahead_s -= jump_s


def test_a_lasting_clock_jump_is_accepted(clocks: Clocks, day: TimeOfDay) -> None:
    """A lasting jump occurs, for example, when a virtual machine resumes after an hour."""
    clocks.passes(1)
    clocks.wall_ahead_s += HOUR_S
    clocks.passes(JUMP_ACCEPTED_AFTER_S + 1)
    assert abs(error_s(day, clocks) - HOUR_S) < 0.01
    clocks.wall_ahead_s -= HOUR_S
    clocks.passes(JUMP_ACCEPTED_AFTER_S + 1)
    assert abs(error_s(day, clocks)) < 0.01


def test_small_differences_are_slewed_without_a_jump(clocks: Clocks, day: TimeOfDay) -> None:
    clocks.passes(1)
    clocks.wall_ahead_s += 0.5
    clocks.passes(10)
    assert 0.09 < error_s(day, clocks) < 0.11
    clocks.passes(50)
    assert abs(error_s(day, clocks) - 0.5) < 0.01


def test_a_small_difference_from_a_newly_seen_node_causes_no_jump(clocks: Clocks, day: TimeOfDay) -> None:
    clocks.passes(1)
    clocks.wall_ahead_s -= 0.5
    day.on_peer_time("b", int(clocks.wall_s() * 1000))
    clocks.passes(10)
    assert -0.11 < error_s(day, clocks) < -0.09


@pytest.mark.parametrize("own_s", [HOUR_S, -HOUR_S])
def test_one_wrong_clock_of_three_is_ignored(clocks: Clocks, own_s: float) -> None:
    clocks.wall_ahead_s += own_s
    day = TimeOfDay(clock=clocks.clock, tunables=DEFAULT_TUNABLES)
    clocks.polls.append(day.now_ms)
    for _ in range(100):
        for peer in "bc":
            day.on_peer_time(peer, int((clocks.running_s + UNIX_S - 5000) * 1000))
        clocks.passes(1)
        assert abs(error_s(day, clocks)) < 0.01


@pytest.mark.parametrize(
    ("hosts", "zones", "wrong"),
    [
        pytest.param("aaabc", "aaabc", 3, id="a machine with most of the processes has one vote"),
        pytest.param("aaa", "", 1, id="nodes without a zone count separately on one host"),
        pytest.param("abc", "xyy", 1, id="the hosts of one zone count separately"),
    ],
)
@pytest.mark.parametrize("own", ["n0", "n2"])
def test_clocks_are_counted_per_machine(clocks: Clocks, hosts: str, zones: str, wrong: int, own: str) -> None:
    """The wall clocks of the first `wrong` nodes are an hour behind."""
    nodes = [Node(f"n{index}", host, 1, 2, 3) for index, host in enumerate(hosts)]
    errors_s = {node.id: -HOUR_S * (index < wrong) for index, node in enumerate(nodes)}
    clocks.wall_ahead_s += errors_s.pop(own)
    day = TimeOfDay(own, clock=clocks.clock, tunables=DEFAULT_TUNABLES)
    named = {node.id: zone for node, zone in zip(nodes, zones, strict=False)}
    day.follow(ClusterMap(founding="", topology=Topology.build(nodes, 1, 1), zones=named))
    for peer, peer_error_s in errors_s.items():
        day.on_peer_time(peer, int((UNIX_S + peer_error_s) * 1000))
    clocks.passes(1)
    assert abs(error_s(day, clocks)) < 0.01


def hear_peers(day: TimeOfDay, unix_s: float) -> None:
    for peer in "bc":
        day.on_peer_time(peer, int(unix_s * 1000))


@pytest.mark.parametrize("pause_s", [2.5, 10, HOUR_S])
def test_readings_that_waited_during_a_pause_are_no_jump(clocks: Clocks, day: TimeOfDay, pause_s: float) -> None:
    with capture_logs() as events:
        for _ in range(2):
            hear_peers(day, paused_at := clocks.wall_s())
            clocks.passes(0.1)
            clocks.running_s += pause_s
            for sent_after_s in (1, 2):  # then the peers close their links
                hear_peers(day, paused_at + sent_after_s)
                clocks.passes(0.025)
                assert day.pending_jump() is None
            clocks.passes(1)
    assert not events


@pytest.mark.parametrize(("silence_s", "readings"), [(1, 1), (100, 2)])
def test_peers_that_were_set_back_are_noticed(clocks: Clocks, day: TimeOfDay, silence_s: float, readings: int) -> None:
    hear_peers(day, clocks.wall_s())
    clocks.passes(silence_s)
    for _ in range(readings):
        hear_peers(day, clocks.wall_s() - 60)
        clocks.passes(1)
    assert day.pending_jump() is not None


def test_the_clocks_of_removed_nodes_are_forgotten(clocks: Clocks, day: TimeOfDay) -> None:
    for peer in "bc":
        day.on_peer_time(peer, int((UNIX_S + HOUR_S) * 1000))
    day.follow(ClusterMap(founding="", topology=Topology.build([Node("a", "a", 1, 2, 3)], 1, 1), removed=("b", "c")))
    clocks.passes(1)
    assert abs(error_s(day, clocks)) < 0.01


def test_of_two_clocks_the_earlier_wins_unless_they_are_close(clocks: Clocks, day: TimeOfDay) -> None:
    day.on_peer_time("b", int((UNIX_S + HOUR_S) * 1000))
    clocks.passes(1)
    assert abs(error_s(day, clocks)) < 0.01
    day.on_peer_time("b", int((clocks.wall_s() - 0.5) * 1000))
    clocks.passes(60)
    assert abs(error_s(day, clocks)) < 0.01


# -- the time of a shard


class Replica(Leader):
    """A shard on one node, which acts as the leader for every command."""

    def __init__(self, path: Path, clocks: Clocks, entries: list[bytes]) -> None:
        self.clocks = clocks
        self.unix_ahead_s = 0.0
        super().__init__(path, entries, clock=clocks.clock)

    def unix_ms(self) -> int:
        return int((self.clocks.wall_s() + self.unix_ahead_s) * 1000)

    def open(self) -> None:
        super().open()
        self.clocks.polls.append(self.machine.tick)

    def close(self) -> None:
        self.clocks.polls.remove(self.machine.tick)
        self.engine.close()

    def ask(self, args: list[bytes]) -> Any:
        """Executes a command as the leader does."""
        self.follow()
        return self.read(args) if Machine.can_read(args) else self.apply(Ops([args]))[0]

    def __call__(self, line: str) -> Any:  # type: ignore[override]
        return self.ask(line.encode().split())


@pytest.fixture
def replicas(tmp_path: Path, clocks: Clocks) -> Iterator[list[Replica]]:
    entries: list[bytes] = []
    replicas = [Replica(tmp_path / name, clocks, entries) for name in "ab"]
    yield replicas
    for replica in replicas:
        replica.close()


@pytest.mark.parametrize("ahead_s", [1.5, HOUR_S, 50 * YEAR_S])
def test_expiry_continues_after_an_entry_from_a_clock_that_was_ahead(
    replicas: list[Replica], clocks: Clocks, ahead_s: float
) -> None:
    leader, other = replicas
    leader.unix_ahead_s = ahead_s
    leader("SET x 1")
    leader.unix_ahead_s = 0
    other.follow()
    for next_leader in (leader, other, leader):
        clocks.passes(10)
        assert next_leader("SET lock 1 PX 1000") == OK
        clocks.passes(0.9)
        assert next_leader("GET lock") == b"1"
        clocks.passes(0.2)
        assert next_leader("GET lock") is None


def test_a_key_set_right_after_the_time_of_day_steps_back_lives_its_full_time(
    replicas: list[Replica], clocks: Clocks
) -> None:
    leader, _ = replicas
    leader("SET x 1")
    clocks.passes(10)
    leader.unix_ahead_s = -HOUR_S
    assert leader("SET lock 1 PX 1000") == OK
    clocks.passes(0.9)
    assert leader("GET lock") == b"1"


def test_a_shard_that_is_ahead_converges_on_the_time_of_day(replicas: list[Replica], clocks: Clocks) -> None:
    leader, _ = replicas
    leader.unix_ahead_s = 3
    leader("SET x 1")
    leader.unix_ahead_s = 0
    clocks.passes(1)
    assert leader.machine.time.ahead_ms() == 3000
    clocks.passes(310)
    assert leader.machine.next_timestamp_ms() == int(clocks.wall_s() * 1000)


def test_time_jumps_forward_after_a_day_of_downtime(replicas: list[Replica], clocks: Clocks) -> None:
    leader, _ = replicas
    leader("SET session 1 EX 3600")
    leader.close()
    clocks.running_s += 24 * HOUR_S
    leader.open()
    assert leader("GET session") is None


def test_a_time_that_no_entry_recorded_does_not_bind_a_replica(replicas: list[Replica], clocks: Clocks) -> None:
    leader, _ = replicas
    leader("SET x 1 EX 100")
    leader.unix_ahead_s = HOUR_S
    clocks.passes(1)
    leader.unix_ahead_s = 0
    clocks.passes(1)
    assert leader("TTL x") == 98


def test_unix_times_use_the_time_of_day_on_a_shard_that_is_ahead(replicas: list[Replica], clocks: Clocks) -> None:
    leader, other = replicas
    leader.unix_ahead_s = YEAR_S
    leader("SET x 1")
    leader.unix_ahead_s = 0
    clocks.passes(1)
    at = int(UNIX_S) + 60
    until = [
        [b"EXPIREAT", b"key", b"%d" % at],
        [b"PEXPIREAT", b"key", b"%d000" % at],
        [b"GETEX", b"key", b"EXAT", b"%d" % at],
        [b"SET", b"key", b"v", b"PXAT", b"%d000" % at],
        [b"RESTORE", b"key", b"%d000" % at, rdb.dump(STRING, b"v"), b"REPLACE", b"ABSTTL"],
    ]
    for args in (*until, [BY_OP, b"\0mark", *until[0]], exec_args([], until[:1])):
        leader("SET key v")
        assert leader("TTL key") == -1
        assert leader.ask(args) in (OK, 1, b"v", [1])
        assert leader("TTL key") == 59
    other.follow()
    other.machine.tick()
    for replica in replicas:
        assert (replica("EXPIRETIME key"), replica("PEXPIRETIME key")) == (at, at * 1000)
    clocks.passes(61)
    assert other("EXISTS key") == 0


def test_time_advances_from_a_later_entry_although_the_process_stalls_before_its_next_tick(clocks: Clocks) -> None:
    engine: Any = SimpleNamespace(clock_ms=int((UNIX_S + HOUR_S) * 1000))
    time = ShardTime(engine, clocks.clock.unix_ms, clocks.clock)
    time.poll()
    engine.clock_ms += 600
    before_ms = time.now_ms()
    clocks.running_s += 1
    time.poll()
    assert time.now_ms() - before_ms == pytest.approx(990, abs=1)
