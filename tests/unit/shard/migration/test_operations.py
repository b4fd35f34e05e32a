"""The target's operations under delayed, repeated and reordered requests."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from respkv.keyspace.hash_slot import slot_of
from respkv.keyspace.slots import CopyAttempt
from respkv.keyspace.system import SLOT_RECORD_KEY
from respkv.shard.protocol.migration import (
    ACCEPTED,
    NOT_YET,
    REFUSED,
    Acquire,
    Cancel,
    Chunk,
    DropKeys,
    FinishDrop,
    Import,
    Stage,
    request_args,
)
from respkv.shard.protocol.runs import Ops
from respkv.shard.state.executor import CommandAborted
from tests.support.one_leader import Leader, T, corrupt_on_disk, leading

A = frozenset((slot_of(b"a"),))
FIRST, SECOND = CopyAttempt(5, 1, 1), CopyAttempt(5, 2, 1)


@pytest.fixture
def target(tmp_path: Path) -> Iterator[Leader]:
    """A shard on which the attempt `FIRST` has staged the key `a`."""
    with leading(tmp_path) as target:
        assert send(target, Import(FIRST, A)) == send(target, part(FIRST, 0, b"first")) == ACCEPTED
        yield target


def send(target: Leader, request: Any) -> Any:
    return target.apply(Ops([request_args(request)]))[0]


def part(attempt: CopyAttempt, number: int, value: bytes) -> Stage:
    return Stage(attempt, number, [(b"a", 1, 0, value)])


def acquire(attempt: CopyAttempt, parts: int, epoch: int = 7, ahead_ms: int = 0) -> Acquire:
    return Acquire(attempt, epoch, parts, [], {}, T, ahead_ms)


def drop(target: Leader) -> None:
    send(target, DropKeys([b"a"]))
    send(target, FinishDrop(target.machine.db.slot_record.drop_id))


def test_a_repeated_import_or_part_changes_nothing(target: Leader) -> None:
    assert send(target, part(FIRST, 1, b"second")) == ACCEPTED
    assert send(target, Import(FIRST, A)) == send(target, part(FIRST, 0, b"first")) == ACCEPTED
    assert (target.engine.get(b"a").value, target.machine.db.slot_record.parts) == (b"second", 2)


def test_a_part_after_a_gap_is_refused(target: Leader) -> None:
    assert send(target, part(FIRST, 2, b"third")) == REFUSED


def test_a_new_attempt_waits_for_the_drop_and_fences_the_old_one(target: Leader) -> None:
    assert send(target, Import(SECOND, A)) == NOT_YET
    assert send(target, part(SECOND, 0, b"early")) == REFUSED
    drop(target)
    assert send(target, Import(SECOND, A)) == ACCEPTED
    assert send(target, Import(FIRST, A)) == send(target, part(FIRST, 0, b"late")) == REFUSED
    assert b"a" not in target.engine


def test_delayed_drop_requests_do_not_affect_a_later_attempt(target: Leader) -> None:
    send(target, Import(SECOND, A))
    finish = FinishDrop(target.machine.db.slot_record.drop_id)
    drop(target)
    send(target, Import(SECOND, A))
    send(target, part(SECOND, 0, b"new"))
    send(target, DropKeys([b"a"]))
    assert b"a" in target.engine
    send(target, Cancel(5))
    send(target, finish)
    assert target.machine.db.slot_record.dropping == A


def test_a_cancellation_fences_its_migration_and_spares_later_ones(target: Leader) -> None:
    send(target, Cancel(4))
    assert send(target, part(FIRST, 1, b"second")) == ACCEPTED
    send(target, Cancel(5))
    drop(target)
    assert send(target, Import(SECOND, A)) == REFUSED
    assert send(target, Import(CopyAttempt(6, 1, 1), A)) == ACCEPTED


def test_nothing_from_the_migration_affects_the_slots_after_the_handover(target: Leader) -> None:
    send(target, acquire(FIRST, 1))
    assert send(target, part(FIRST, 1, b"late")) == send(target, Import(SECOND, A)) == REFUSED
    send(target, Cancel(5))
    drop(target)
    assert target("KEYS *", "GET a") == [[b"a"], b"first"]


@pytest.mark.parametrize(
    ("request_", "reason"),
    [
        (acquire(SECOND, 1), "does not hold the keys"),
        (acquire(FIRST, 2), "does not hold the keys"),
        (acquire(FIRST, 1, epoch=0), "slot epoch 0 is not above"),
        (acquire(FIRST, 1, ahead_ms=-5000), "clock is 5000 ms ahead"),
    ],
)
def test_a_failed_check_aborts_the_handover(target: Leader, request_: Acquire, reason: str) -> None:
    with pytest.raises(CommandAborted) as aborted:
        send(target, request_)
    assert reason in aborted.value.reply.text


def test_a_new_leader_refuses_the_rest_of_a_large_string(target: Leader) -> None:
    assert send(target, Stage(FIRST, 1, [], Chunk(b"a", 0, False, b"head"))) == ACCEPTED
    target.machine.reset_leader_state()
    assert send(target, Stage(FIRST, 2, [], Chunk(b"a", 1, True, b"tail"))) == REFUSED


def test_a_corrupt_slot_record_hides_all_keys_and_matches_no_epoch(target: Leader) -> None:
    target.put(b"b", b"v")
    target.engine.flush()
    value = SLOT_RECORD_KEY + target.engine.get(SLOT_RECORD_KEY).value
    corrupt_on_disk(target.engine, value)
    machine = target.machine.successor(target.engine)
    assert (machine.slot_epoch, machine.read([b"KEYS", b"*"])) == (-1, [])
