"""Tests the prediction of costs, and the order of a line."""

import pytest

from respkv.keyspace.system import prefix_of
from respkv.shard.overload.costs import Costs, signature_of
from respkv.shard.overload.line import OLDEST_EVERY, Line, LineStats
from respkv.shard.protocol.runs import sent_by
from respkv.shard.protocol.transaction import exec_args
from tests.support.clock import ManualTime


def words(text):
    return text.encode().split()


@pytest.mark.parametrize(
    ("costly", "cheap", "command", "is_costly"),
    [
        (["LRANGE a 0 -1"], [], "lrange a 0 -1", True),
        (["LRANGE a 0 -1"] * 3, [], "LRANGE a 0 9", False),
        (["LREM a 0 x", "LREM a 0 y"], [], "LREM a 0 z", True),
        (["LREM a 0 x", "LREM a 0 y"], [], "LREM b 0 x", False),
        (["HGETALL a", "HGETALL b"], [], "HGETALL c", True),
        (["HGETALL a", "HGETALL b"], ["HGETALL c"], "HGETALL d", False),
        (["HGETALL a", "HGETALL b"], ["HGETALL c"], "HGETALL a", True),
        (["HGETALL a"], ["HGETALL a"], "HGETALL a", False),
    ],
)
def test_a_cost_is_predicted_from_similar_commands(costly, cheap, command, is_costly):
    costs = Costs()
    for each in costly:
        costs.note(signature_of(words(each)), 0.01)
    for each in cheap:
        costs.note(signature_of(words(each)), 0.00001)
    assert costs.of(words(command)) == (0.01 if is_costly else 0)
    assert costs.any_of([words("GET a"), sent_by(3, b"", words(command))]) == is_costly


def test_a_command_is_not_costly_once_it_has_become_cheap():
    costs, commands = Costs(), [words("GET a"), words("HGETALL c")]
    for key in "ab":
        costs.note(signature_of(words(f"HGETALL {key}")), 0.01)
    assert list(costs.costly_positions(commands)) == [1]
    for key in "ab":
        costs.note(signature_of(words(f"HGETALL {key}")), 0.00001)
    assert list(costs.costly_positions(commands)) == []


def test_all_routes_give_a_command_the_same_signature():
    command = words("HGETALL a")
    forms = command, sent_by(3, b"", command), [b"hgetall", prefix_of(3) + b"a"], exec_args([], [command])
    assert len(set(map(signature_of, forms))) == 1


@pytest.mark.parametrize("command", ["GET a", "SET a 1 EX 5", "SCRIPT KILL", "FUNCTION STATS"])
def test_some_commands_never_wait_for_a_turn(command):
    assert signature_of(words(command)) is None


def line_of(costs, interval_s, stats=None):
    time = ManualTime()
    line = Line(time.clock.now, stats or LineStats())
    for sender in costs:
        line.join(sender)
        time.advance(interval_s)
    line.observe(costs)
    return line


def test_patient_senders_are_served_in_order_and_less_work_first():
    costs = dict.fromkeys(range(20), 0.1) | {"small": 0.001}
    line = line_of(costs, 0.05)
    assert line.to_drop(costs, lambda _sender: False) == []
    assert line.next_turn(costs) == ["small", *range(20)]


def test_after_a_departure_most_turns_go_to_senders_that_will_still_wait():
    costs = dict.fromkeys(range(16), 0.1)
    line = line_of(costs, 0.125)
    assert line.to_drop(costs, lambda sender: sender == 0) == [0]
    del costs[0]
    assert [line.next_turn(costs)[0] for _ in range(OLDEST_EVERY)] == [11] * (OLDEST_EVERY - 1) + [8]


def test_a_sender_that_has_outlasted_the_departed_is_not_starved():
    costs = dict.fromkeys(range(16), 0.1)
    line = line_of(costs, 0.125)
    line.to_drop(costs, lambda sender: sender == 8)
    assert [line.next_turn(costs)[0] for _ in range(OLDEST_EVERY)][-1] == 0


@pytest.mark.parametrize(("costs", "interval_s"), [({0: 1.0}, 60), (dict.fromkeys(range(9), 0.1), 0.01)])
def test_nothing_is_dropped_from_a_short_line(costs, interval_s):
    assert line_of(costs, interval_s).to_drop(costs, lambda _sender: True) == []


def test_a_request_that_another_shard_has_begun_is_completed():
    costs, stats = dict.fromkeys(range(16), 0.1), LineStats()
    line, other = line_of(costs, 0.125, stats), line_of(costs, 0.125, stats)
    line.to_drop(costs, lambda sender: sender == 0)
    other.serve(7)
    assert line.next_turn(costs)[0] == 7


def test_a_pop_may_be_costly_only_with_a_count():
    assert signature_of(words("LPOP a")) is None
    assert signature_of(words("LPOP a 10000")) is not None
