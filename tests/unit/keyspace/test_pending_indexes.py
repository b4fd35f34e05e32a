"""Queries about pending entries cost what they return, and their in-memory indexes agree with the stored rows."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterator
from itertools import count
from pathlib import Path

import pytest

from respkv.constants.tunables import Tunables
from respkv.keyspace.collections.pending import CHUNK_KEYS_MAX, SortedKeys
from respkv.keyspace.collections.streams import PendingSummary, StreamValue
from respkv.keyspace.suspension import ReadTooSlow
from respkv.replies.reply import RespError
from tests.support.one_leader import Leader, leading, ops
from tests.support.seeds import seeds
from tests.support.stream_rows import count_rows

PENDING = 3000
CONSUMERS = ("a", "b", "c")


@pytest.fixture
def leader(tmp_path: Path) -> Iterator[Leader]:
    """A stream whose consumer `busy` has all pending entries except the last two, which belong to `quiet`."""
    with leading(tmp_path) as leader:
        leader("XGROUP CREATE s g 0 MKSTREAM", *[f"XADD s {number + 1} f v" for number in range(PENDING)])
        leader(f"XREADGROUP GROUP g busy COUNT {PENDING - 2} STREAMS s >", "XREADGROUP GROUP g quiet STREAMS s >")
        yield leader


@pytest.mark.parametrize(
    "line",
    [
        "XPENDING s g",
        "XPENDING s g - + 10 quiet",
        "XINFO CONSUMERS s g",
        "XINFO STREAM s FULL",
        "XREADGROUP GROUP g quiet STREAMS s 0",
        "XREADGROUP GROUP g other COUNT 5 CLAIM 0 STREAMS s >",
        "XGROUP DELCONSUMER s g quiet",
    ],
)
def test_an_index_survives_writes_and_spares_the_scan(
    leader: Leader, monkeypatch: pytest.MonkeyPatch, line: str
) -> None:
    leader("XPENDING s g", "XREADGROUP GROUP g other CLAIM 60000 STREAMS s >")
    rows = count_rows(monkeypatch)
    leader("XACK s g 1", "XADD s * f v", "XREADGROUP GROUP g quiet STREAMS s >", "EXPIRE s 1000")
    assert not isinstance(leader(line)[0], RespError)
    assert len(rows) < 100


def test_the_summary_of_a_small_group_takes_one_scan(leader: Leader, monkeypatch: pytest.MonkeyPatch) -> None:
    leader("XGROUP CREATE s small 0", "XREADGROUP GROUP small c COUNT 5 STREAMS s >")
    rows = count_rows(monkeypatch)
    assert leader("XPENDING s small") == [[5, b"1-0", b"5-0", [[b"c", b"5"]]]]
    assert len(rows) == len(set(rows))


@pytest.mark.parametrize("line", ["XAUTOCLAIM s g other 0 0 COUNT 3", "XCLAIM s g other 0 1 2 3"])
def test_a_claim_looks_up_its_consumer_once(leader: Leader, monkeypatch: pytest.MonkeyPatch, line: str) -> None:
    rows = count_rows(monkeypatch)
    leader(line)
    assert sum(key.endswith(b"other") for key in rows) == 1


@pytest.mark.parametrize(
    "line",
    [
        "XINFO GROUPS s",
        "XPENDING s g - + 10",
        "XPENDING s g - + 10 busy",
        "XAUTOCLAIM s g other 0 2000 COUNT 3",
        "XCLAIM s g other 0 2000",
        "XACK s g 2000",
    ],
)
def test_a_command_that_needs_no_index_builds_none(leader: Leader, monkeypatch: pytest.MonkeyPatch, line: str) -> None:
    leader.restart()
    rows = count_rows(monkeypatch)
    assert not isinstance(leader(line)[0], RespError)
    assert len(rows) < 100


@pytest.mark.slow
def test_an_index_counts_toward_the_page_cache(leader: Leader) -> None:
    before = leader.machine.db.pages.used_bytes
    leader.read([b"XPENDING", b"s", b"g"])
    assert leader.machine.db.pages.used_bytes - before > 50 * PENDING


def test_an_interrupted_build_leaves_no_partial_index(leader: Leader) -> None:
    ticks = count()
    leader.machine.suspender.now = lambda: float(next(ticks) >= 2)
    with pytest.raises(ReadTooSlow):
        leader.machine.read([b"XPENDING", b"s", b"g"])
    assert leader("XPENDING s g")[0][3] == [[b"busy", b"%d" % (PENDING - 2)], [b"quiet", b"2"]]


def test_sorted_keys_stay_in_order_while_chunks_are_split_and_emptied() -> None:
    rng, keys = random.Random(1), [b"%05d" % number for number in range(6 * CHUNK_KEYS_MAX)]
    model, found = set(keys[::3]), SortedKeys(keys[::3])
    added = rng.sample(sorted(set(keys) - model), len(keys) - len(model))
    for step, key in enumerate([*added, *keys[len(keys) // 4 :], *keys[: len(keys) // 4], *added[:9]]):
        (found.remove if key in model else found.add)(key)
        model ^= {key}
        if step % 500 == 0 or len(model) < 10:
            start = rng.choice(keys)
            assert list(found.starting_at(start)) == sorted(each for each in model if each >= start)
            assert len(found) == len(model)


def random_command(rng: random.Random) -> str:
    group, consumer = rng.choice("gh"), rng.choice(CONSUMERS)
    ids = " ".join(str(rng.randrange(1, 80)) for _ in range(3))
    if rng.random() < 0.02:
        return rng.choice((f"XGROUP DESTROY s {group}", f"XGROUP DELCONSUMER s {group} {consumer}"))
    return rng.choice(
        (
            f"XGROUP CREATE s {group} 0",
            f"XGROUP SETID s {group} {rng.randrange(80)}",
            f"XREADGROUP GROUP {group} {consumer} COUNT 9 STREAMS s >",
            f"XREADGROUP GROUP {group} {consumer} COUNT 3 STREAMS s {rng.randrange(80)}",
            f"XREADGROUP GROUP {group} {consumer} COUNT 3 CLAIM 20 STREAMS s >",
            f"XCLAIM s {group} {consumer} 0 {ids} IDLE {rng.randrange(50)} FORCE",
            f"XAUTOCLAIM s {group} {consumer} 10 {rng.randrange(80)} COUNT 2",
            f"XNACK s {group} FAIL IDS 3 {ids}",
            f"XACK s {group} {ids}",
            f"XDELEX s DELREF IDS 1 {rng.randrange(1, 400)}",
            f"XPENDING s {group}",
        )
    )


def assert_indexes_match_rows(replica: Leader, rng: random.Random) -> None:
    stream = replica.machine.db.collection(StreamValue, b"s")
    assert stream is not None
    for group in stream.groups():
        rows = list(stream.pending(group))
        start, end = sorted(rng.randrange(80).to_bytes(8, "big") + bytes(8) for _ in range(2))
        for name in map(str.encode, CONSUMERS):
            expected = [row for row in rows if row.owner == name and start <= row.id <= end]
            assert list(stream.pending_of(group, name, start, end)) == expected
        assert stream.pending_counts(group) == Counter(row.owner for row in rows if not row.is_free)
        assert list(stream.pending_by_delivery(group)) == sorted(rows, key=lambda row: row.delivered_ms)
        assert stream.pending_count(group) == len(rows)
        summary = PendingSummary(len(rows), rows[0].id, rows[-1].id, stream.pending_counts(group)) if rows else None
        assert stream.pending_summary(group) == summary
        assert stream.consumer_count(group) == len(list(stream.consumers(group)))


@pytest.mark.sample(2)
@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(quick=1, total=4))
def test_indexes_match_the_rows_across_discarded_runs_eviction_and_leader_changes(tmp_path: Path, seed: int) -> None:
    tunables = Tunables(pending_scanned_max=5, page_items_max=8)
    rng, log = random.Random(seed), []
    with (
        leading(tmp_path / "a", log, tunables=tunables) as leader,
        leading(tmp_path / "b", log, tunables=tunables) as follower,
    ):
        leader(*[f"XADD s {number} f v" for number in range(1, 80)], "XGROUP CREATE s g 0")
        for _ in range(200):
            leader.now_ms = follower.now_ms = leader.now_ms + rng.randrange(10)
            lines, event = [random_command(rng) for _ in range(rng.randrange(1, 6))], rng.randrange(16)
            if event == 0:
                leader.run(ops(*lines))
                leader.machine.discard_execution()
            elif event == 1:
                leader.run(ops(*lines))  # the next run discards this one
            elif event == 2:
                leader.machine.db.pages.limit(rng.choice((1 << 12, 1 << 15, 1 << 28)))
            elif event == 3:
                lines += ["RENAME s t", "RENAME t s"]
            elif event == 4:
                lines += ["COPY s t", "RENAME t s"]
            elif event == 5:
                leader.run(ops(*lines))
                leader, follower = follower, leader
            leader(*lines[event < 2 :])
            follower.follow()
            for replica in (leader, follower):
                assert_indexes_match_rows(replica, rng)
