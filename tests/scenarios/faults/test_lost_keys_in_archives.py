"""The archive keeps supplying the values of lost keys and pages after their slots have moved."""

from __future__ import annotations

import json
from contextlib import ExitStack
from unittest.mock import patch

import pytest

from respkv.admin.backup.catalog import Catalog
from respkv.admin.backup.moments import Moments
from respkv.admin.backup.objects import inflate
from respkv.admin.backup.replay import Replay
from respkv.admin.backup.restoring import RestoreScope
from respkv.admin.backup.tail import Tail
from respkv.admin.standby.mirror import Mirror
from respkv.admin.transfer.dumping import live_keys
from respkv.keyspace import rdb
from respkv.keyspace.system import PAGES_BUCKET, prefix_of
from respkv.shard.state.machine import Machine
from respkv.storage.unreadable import mark
from tests.sim.archiver import SimArchiver, period_of, restore
from tests.sim.cluster import Sim
from tests.sim.faults.corruption import shard_field, value_of
from tests.sim.storage import trim_logs

pytestmark = pytest.mark.slow

TAGS = ("{a}", "{b}")  # a second shard takes one of them


def change(sim, archiver, words):
    """The archiver keeps reading meanwhile, because a removed shard takes its log with it."""
    sim.operate(words, wait=False)
    sim.run_until(
        lambda: (
            sim.run(0.02) or (archiver.poll() and not json.loads(sim.call("a", "CLUSTER CHANGE STATUS")).get("change"))
        )
    )


@pytest.fixture(scope="module", params=["bitcask", pytest.param("rocksdb", marks=pytest.mark.campaign)])
def moved(request):
    """An archive in which lost keys move to a new shard and back, and their values before and after a write there."""
    if request.param == "rocksdb":
        pytest.importorskip("rocksdict")
    with Sim(1, engine=request.param, read_cache_bytes=0) as sim:
        client, before = sim.client("a", db=3), {}
        for name in (tag + kind for tag in TAGS for kind in ("string", "rewritten", "root", "page")):
            if name.endswith(("root", "page")):
                client.rpush(name, *before.setdefault(name, [value_of(f"{name}{each}") for each in range(20)]))
            else:
                client.set(name, before.setdefault(name, value_of(name)))
        trim_logs(sim, force=True)  # otherwise the node repairs the keys from its log
        archiver = SimArchiver(sim)
        data = sim.replica("a").engine
        pages = [
            key for key in data.keys_in(PAGES_BUCKET) for tag in TAGS if value_of(f"{tag}page7") in data.get(key).value
        ]
        mark(data, [*pages, *(prefix_of(3) + name.encode() for name in before if not name.endswith("page"))])
        change(sim, archiver, "ADD-SHARD 1")
        assert shard_field(sim, "a", "lost_keys", 1) == 4
        archiver.catch_up()
        client, after = sim.client("a", db=3), dict(before)
        for tag in TAGS:
            client.set(f"{tag}rewritten", "new")
            client.rpush(f"{tag}page", "new")
            client.expire(f"{tag}string", 9000)
            after |= {f"{tag}rewritten": b"new", f"{tag}page": [*before[f"{tag}page"], b"new"]}
        change(sim, archiver, "REMOVE-SHARD 1")
        archiver.catch_up()
    return archiver.archive, before, after


def moments_from(archive, time_us, states):
    tail, moments = Tail(Catalog(archive), 1, time_us, is_timeline_chosen=False), Moments(states)
    return [moment for found in iter(tail.read, None) for moment in moments.add(*found)]


def handover_times(archive):
    moments = moments_from(archive, period_of(archive).from_us, {})
    return [moment.time_us for moment in moments if any(each.is_handover for each in moment.writes)]


def test_a_restore_has_the_current_values(moved):
    archive, before, after = moved
    period, times = period_of(archive), handover_times(archive)
    for time_us, expected in ((times[0] + 1, before), (times[-1] + 1, after), (period.until_us, after)):
        assert {name: value for (_, name), value in restore(archive, period, time_us).items()} == expected


def test_a_log_without_a_handover_is_not_searched_for_markers():
    with Sim(1, shards=2) as sim:
        archiver, key = SimArchiver(sim), sim.keys_of_shard(1)[0]
        sim.client("a").set(key, "only in shard 1")
        archiver.catch_up()
    period = period_of(archiver.archive)
    with patch("respkv.admin.backup.replay.inflate", wraps=inflate) as search:
        assert list(restore(archiver.archive, period, period.until_us).values()) == [b"only in shard 1"]
    assert not any(b"only in shard 1" in inflate(*call.args) for call in search.call_args_list)


def test_a_mirror_that_starts_with_staged_markers_has_the_current_values(moved, tmp_path):
    archive, _, after = moved
    replay = Replay(archive, period_of(archive), time_us := handover_times(archive)[0], tmp_path)
    replay.fetch()
    with ExitStack() as cleanup:
        mirror = Mirror(replay, RestoreScope(), cleanup)
        for moment in moments_from(archive, time_us, replay.states):
            mirror.apply(moment)
        keys = live_keys(Machine(mirror.engines[0]).db, 0, databases=[3])
        assert {key.name.decode(): rdb.load(key.payload, 1 << 30).content for key in keys} == after
