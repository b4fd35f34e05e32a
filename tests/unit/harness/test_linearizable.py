"""Tests the linearizability checker on valid and invalid histories, and against a brute-force search."""

from __future__ import annotations

from itertools import permutations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.sim.checks import model
from tests.sim.checks.linearizable import History, Operation, check
from tests.sim.checks.model import Failure
from tests.support.histories import op

FINE = {
    "nothing": [],
    "one after the other": [op("SET k a", 1, 2, "OK"), op("GET k", 3, 4, b"a"), op("DEL k", 5, 6, 1)],
    "a read beside a write may see either": [
        op("SET k a", 1, 2, "OK"), op("SET k b", 3, 9, "OK"), op("GET k", 4, 5, b"a"), op("GET k", 6, 7, b"b"),
    ],
    "counters": [op("INCR k", 1, 9, 2), op("INCR k", 1, 9, 3), op("INCR k", 2, 8, 1), op("GET k", 9, 10, b"3")],
    "unknown, never applied": [op("SET k a", 1), op("GET k", 2, 3, None), op("GET k", 8, 9, None)],
    "unknown, applied late": [op("SET k a", 1), op("GET k", 2, 3, None), op("GET k", 8, 9, b"a")],
    "alike unknown ones": [*(op("INCR k", 1) for _ in range(40)), op("GET k", 2, 3, b"7"), op("INCR k", 4, 5, 41)],
    "not applied": [op("SET k a", 1, 2, Failure("CLUSTERDOWN")), op("GET k", 3, 4, None)],
    "an expired key": [op("SET k a PX 5", 1, 2, "OK"), op("GET k", 3, 4, b"a"), op("GET k", 5, 6, None)],
    "several keys": [op("MSET a 1 b 1", 1, 9, "OK"), op("MGET a b", 2, 3, [None, None]), op("GET b", 4, 5, b"1")],
    "wrong type of value": [op("SET k a", 1, 2, "OK"), op("INCR k", 3, 4, Failure("ERR")), op("GET k", 5, 6, b"a")],
    "a clear": [op("SET k a", 1, 2, "OK"), op("FLUSHALL", 3, 4, "OK"), op("GET k", 5, 6, None)],
    "a pipeline": [op("SET k a", 1, 9, "OK", 1), op("SET k b", 1, 9, "OK", 1), op("GET k", 10, 11, b"b")],
    "a pipeline over several keys": [
        op("MGET a b", 1, 9, [None, None], 1), op("SET b 2", 1, 9, "OK", 1), op("FLUSHALL", 1, 9, "OK", 1),
        op("GET a", 1, 9, None, 1), op("SET a 1", 1, 9, "OK", 1), op("MGET a b", 1, 9, [b"1", None], 1),
    ],
    "a pop that is served from the key that was filled first": [
        op("BLMOVE s d LEFT LEFT 0", 1, 9, b"a"), op("BLPOP d s 0", 2, 9, [b"s", b"b"]), op("RPUSH s a b", 3, 9, 2),
        op("LRANGE d 0 -1", 10, 11, [b"a"]),
    ],
    "time to live": [
        op("SET k a PX 5", 1, 2, "OK"), op("PTTL k", 3, 4, 5), op("PERSIST k", 5, 6, 1), op("TTL k", 7, 8, -1),
    ],
}  # fmt: skip

BROKEN = {
    "a stale read": [op("SET k a", 1, 2, "OK"), op("SET k b", 3, 4, "OK"), op("GET k", 5, 6, b"a")],
    "a lost write": [op("SET k a", 1, 2, "OK"), op("GET k", 3, 4, None)],
    "a value from nowhere": [op("GET k", 1, 2, b"x")],
    "a read that goes back": [
        op("SET k a", 1, 2, "OK"), op("SET k b", 3, 9, "OK"), op("GET k", 4, 5, b"b"), op("GET k", 6, 7, b"a"),
    ],
    "applied twice": [op("INCR k", 1, 2, 1), op("INCR k", 3, 4, 3)],
    "an unknown one applied twice": [op("INCR k", 1), op("GET k", 3, 4, b"2")],
    "an unknown one taken back": [op("SET k a", 1), op("GET k", 2, 3, b"a"), op("GET k", 4, 5, None)],
    "unknown, before it was asked for": [op("GET k", 1, 2, b"a"), op("SET k a", 3)],
    "not applied but seen": [op("SET k a", 1, 2, Failure("CLUSTERDOWN")), op("GET k", 3, 4, b"a")],
    "two locks": [op("SET k a NX", 1, 9, "OK"), op("SET k b NX", 1, 9, "OK")],
    "half of several keys": [op("MSET a 1 b 1", 1, 9, "OK"), op("MGET a b", 2, 3, [b"1", None])],
    "an expired key that comes back": [
        op("SET k a PX 5", 1, 2, "OK"), op("GET k", 3, 4, None), op("GET k", 5, 6, b"a"),
    ],
    "a pop that skips its first key": [
        op("RPUSH s a b", 1, 2, 2), op("BLMOVE s d LEFT LEFT 0", 3, 4, b"a"), op("BLPOP d s 0", 5, 6, [b"s", b"b"]),
    ],
    "a pipeline out of order": [op("SET k a", 1, 9, "OK", 1), op("SET k b", 1, 9, "OK", 1), op("GET k", 10, 11, b"a")],
    "a pipeline's own write unseen": [op("SET k a", 1, 9, "OK", 1), op("GET k", 1, 9, None, 1)],
    "a read of a write behind it in its pipeline": [op("GET k", 1, 9, b"a", 1), op("SET k a", 1, 9, "OK", 1)],
}  # fmt: skip


@pytest.mark.parametrize("name", FINE)
def test_a_linearizable_history_is_accepted(name: str) -> None:
    verdict = check(FINE[name])
    assert verdict.is_linearizable, str(verdict)


def test_a_missing_key_is_a_violation_when_expiry_is_ruled_out() -> None:
    history = [op("SET k a EX 10000000", 1, 2, "OK"), op("GET k", 3, 4, None)]
    assert check(history).is_linearizable
    assert check(history, expiry=False).violations
    assert check([*history[:1], op("TTL k", 3, 4, 9_000_000), op("GET k", 5, 6, b"a")], expiry=False).is_linearizable


@pytest.mark.parametrize("name", BROKEN)
def test_a_non_linearizable_history_is_rejected(name: str) -> None:
    verdict = check(BROKEN[name])
    assert len(verdict.violations) == 1


def test_a_violation_names_the_key_the_prior_state_and_the_relevant_operations() -> None:
    history = [op("SET k a", 1, 2, "OK"), op("SET other a", 1, 2, "OK")]
    history += [op("GET k", 3 + n, 3.5 + n, b"a") for n in range(50)]
    history += [op("SET k b", 100, 101, "OK"), op("GET k", 100, 102, b"a"), op("GET k", 103, 104, b"a")]
    (violation,) = check(history).violations
    assert violation.operation is history[-1]
    assert str(violation).splitlines() == [
        "not linearizable: key k; no order of these operations explains the one marked:",
        "  before them: k = b",
        ">        103 - 104        client 0    GET k  ->  a",
    ]


def test_exceeding_the_step_limit_is_undecided_and_not_a_pass() -> None:
    history = [op(f"SET k {n}", 1, 9, "OK") for n in range(30)] + [op("GET k", 10, 11, b"none of these")]
    verdict = check(history, steps_max=1000)
    assert verdict.undecided == [(b"k",)]
    assert not verdict.is_linearizable


def outage_on_two_lists() -> list[Operation]:
    """Returns 24 commands that have timed out, most of which were applied, and the final reads of their lists."""
    script = """RPUSH a v2. v3. v4., !LPOP a, RPUSH a v10., RPUSH a v11., RPUSH b v12., !LPOP b, LPUSH a v13.,
        RPUSH a v14., !BRPOP a b 3, LMOVE b a RIGHT LEFT, RPUSH a v18. v19. v20., RPUSH b v25., RPOP a, !RPUSH a v26.,
        BLPOP b 1, LPUSH b v27., LMOVE a b LEFT RIGHT, RPUSH b v29., !LPUSH a v30. v31., LPOP b, RPUSH a v39.,
        BLMOVE a b LEFT RIGHT 1, !RPOP b, RPOP a"""
    state: model.State = (None, None)
    history = []
    for at, text in enumerate(map(str.strip, script.split(","))):
        history.append(op(text.removeprefix("!"), at))
        if not text.startswith("!"):
            [(state, _)] = model.outcomes((b"a", b"b"), state, history[-1].args)
    return history + [op(f"LRANGE {key} 0 -1", 50, 51, list(value[0])) for key, value in zip("ab", state, strict=True)]


def test_many_unknown_outcomes_are_decided_quickly_if_they_kept_their_order() -> None:
    verdict = check(outage_on_two_lists(), steps_max=10_000)
    assert verdict.is_linearizable, str(verdict)


def test_many_unknown_outcomes_do_not_explain_a_duplicate() -> None:
    history = outage_on_two_lists()
    history[-1].reply.append(history[-2].reply[0])
    assert not check(history, steps_max=2000).is_linearizable


@pytest.mark.slow
def test_long_concurrent_histories_are_checked_within_the_step_limit() -> None:
    history, log = History(), dict.fromkeys(range(50), b"")
    for n in range(20_000):
        key = n % 50
        write = history.invoke(n % 20, [b"SET", b"%d" % key, b"%d" % n], n)
        read = history.invoke(n % 20 + 20, [b"GET", b"%d" % key], n)
        log[key] = b"%d" % n
        write.complete(n + 60, "OK")
        read.complete(n + 70, log[key])
    assert check(history.operations, steps_max=20_000).is_linearizable


# --- comparison with brute force ---


def every_order(operations: list[Operation]) -> bool:
    """Decides linearizability by trying every order, following Wing and Gong's definition directly."""
    counted = [operation for operation in operations if operation.outcome != "not applied"]
    keys = tuple(sorted({key for operation in counted for key in model.keys_of(operation.args)}))
    must = {operation for operation in counted if operation.outcome == "applied"}

    def explains(order: tuple[Operation, ...]) -> bool:
        states: set[model.State] = {(None,) * len(keys)}
        for operation in order:
            states = {
                after
                for state in states
                for after, reply in model.outcomes(keys, state, operation.args)
                if operation not in must or reply == operation.reply
            }
        return bool(states)

    def is_in_time(order: tuple[Operation, ...]) -> bool:
        return all(
            not (later.completed < earlier.invoked)
            and not (later.session is not None and later.session == earlier.session
                     and later.invoked < earlier.invoked and {earlier, later} <= must)
            for position, earlier in enumerate(order)
            for later in order[position + 1 :]
        )  # fmt: skip

    return any(
        must <= set(order) and is_in_time(order) and explains(order)
        for size in range(len(must), len(counted) + 1)
        for order in permutations(counted, size)
    )


commands = st.sampled_from([
    ("SET k a", ("OK",)), ("SET k b", ("OK",)), ("SET k a NX", ("OK", None)), ("SET k b XX GET", (None, b"a", b"b")),
    ("GET k", (None, b"a", b"b", b"1")), ("INCR k", (1, 2, Failure("ERR"))), ("APPEND k a", (1, 2)),
    ("DEL k", (0, 1)), ("SETNX k a", (0, 1)), ("SET k a PX 9", ("OK",)), ("GETDEL k", (None, b"a", b"b")),
    ("MSETNX k a l a", (0, 1)), ("MGET k l", ([None, None], [b"a", b"a"], [b"b", b"a"])), ("EXISTS k l", (0, 1, 2)),
])  # fmt: skip


@st.composite
def histories(draw: st.DrawFn) -> list[Operation]:
    operations = []
    for number in range(draw(st.integers(1, 5))):
        text, replies = draw(commands)
        invoked = draw(st.integers(0, 8)) + number / 100
        operation = op(text, invoked, session=draw(st.sampled_from((None, None, 1))))
        outcome = draw(st.sampled_from(("applied",) * 6 + ("unknown", "not applied")))
        if outcome != "unknown":
            reply = draw(st.sampled_from(replies)) if outcome == "applied" else Failure("BUSY")
            operation.complete(invoked + draw(st.integers(0, 6)) + 0.5, reply)
        operations.append(operation)
    return operations


@pytest.mark.slow
@settings(max_examples=1500, deadline=None)
@given(histories())
def test_the_checker_agrees_with_brute_force(operations: list[Operation]) -> None:
    verdict = check(operations)
    assert not verdict.undecided
    assert (not verdict.violations) is every_order(operations)
    assert not (verdict.violations and check(operations, steps_max=40).is_linearizable)  # by the likely orders
