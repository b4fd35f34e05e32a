"""The expiries of a shard whose time is ahead are converted when its keys go to another shard or into a backup."""

from __future__ import annotations

import io

import pytest

from respkv.admin.backup.catalog import Catalog
from respkv.admin.backup.points import Point
from respkv.admin.backup.restoring import Restore, RestoreScope
from respkv.admin.standby.position import StandbyError
from respkv.admin.transfer import files
from respkv.constants.tunables import Tunables
from respkv.keyspace import rdb
from respkv.shard.state import clock
from respkv.storage.unreadable import mark
from tests.sim.archiver import SimArchiver, now_us, period_of, set_clocks
from tests.sim.checks import invariants
from tests.sim.cluster import Sim
from tests.sim.mutations import finds
from tests.sim.slot_moves import finish_move, hand_over, stage
from tests.sim.standby import Recording, Standby, writable_standby  # noqa: F401 - a fixture
from tests.sim.storage import trim_logs

AHEAD_S = 8 * 3600
SMALL = Tunables(page_items_max=4, migration_part_rows=16, migration_large_key_bytes=1000)
FIELDS = [f"f{number}" for number in range(150)]
VALUE = "v" * 100


def put_ahead(sim, *shards, seconds=AHEAD_S):
    """The nodes run with clocks that are ahead, while only these shards have a write."""
    set_clocks(sim, **dict.fromkeys(sim.running, seconds))
    for shard in shards:
        assert sim.call("a", f"SET {sim.keys_of_shard(shard, prefix='first')[0]} 1") == b"OK"
    set_clocks(sim, **dict.fromkeys(sim.running, 0))
    return []


def fill(sim, tag):
    """Writes every kind of record that holds an expiry, and returns commands that read the TTLs."""
    client, hashes = sim.connect("a"), {f"small{tag}": FIELDS[:2], f"large{tag}": FIELDS}
    keys = [f"{kind}{tag}" for kind in ("string", "patched", "streamed", "list", "large")]
    writes = [f"SET string{tag} v", f"SET patched{tag} {'x' * 600}", f"SET streamed{tag} {'x' * 5000}"]
    writes += [f"RPUSH list{tag} {' '.join(FIELDS)}", f"SET lasting{tag} v"]
    writes += [f"HSET {key} {name} {VALUE}" for key, names in hashes.items() for name in names]
    writes += [
        f"HEXPIRE {key} {1000 + at} FIELDS 1 {name}" for key in hashes for at, name in enumerate(hashes[key][1:])
    ]
    writes += [*(f"EXPIRE {key} 1800" for key in keys), f"APPEND streamed{tag} y"]
    assert not any(isinstance(client(write), Exception) for write in writes)
    reads = [f"HTTL {key} FIELDS {len(names)} {' '.join(names)}" for key, names in hashes.items()]
    return [*reads, *(f"TTL {key}" for key in (*keys, f"lasting{tag}"))]


def ttls(sim, reads):
    replies = sim.connect("a").pipeline(*reads)
    return [ttl for reply in replies for ttl in (reply if isinstance(reply, list) else [reply])]


def after(seconds, ttls_s):
    return pytest.approx([ttl if ttl < 0 else ttl - seconds for ttl in ttls_s], abs=1.5)


# -- migrations


@pytest.mark.slow
@pytest.mark.sample(2)
@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize("change", ["ADD-SHARD 2", "REMOVE-SHARD 1"])
@pytest.mark.parametrize("ahead", [0, 1])
def test_shards_are_added_and_removed_although_only_one_is_ahead(nodes, change, ahead):
    with Sim(nodes, shards=2) as sim:
        put_ahead(sim, ahead)
        client, keys = sim.connect("a"), [f"key{number}" for number in range(60)]
        client.pipeline(*(f"SET {key} v EX 1800" for key in keys))
        began_at = sim.world.now
        sim.operate(change)
        assert ttls(sim, [f"TTL {key}" for key in keys]) == after(sim.world.now - began_at, [1800] * len(keys))


@pytest.mark.slow
@finds("expiries_not_converted")
def test_every_expiry_keeps_its_time_on_the_way_to_a_shard_that_is_ahead_and_back():
    with Sim(1, shards=3, tunables=SMALL) as sim:
        put_ahead(sim, 2)
        reads = fill(sim, "{g}")
        for target in (2, 1):
            stage(sim, "g", target=target)
            sim.connect("a").pipeline("EXPIRE streamed{g} 900", f"HPEXPIRE large{{g}} 4000 FIELDS 1 f{target}")
            before, began_at = ttls(sim, reads), sim.world.now
            finish_move(sim)
            assert ttls(sim, reads) == after(sim.world.now - began_at, before)
            stored = sim.replica("a", target).engine.applied
            sim.run(4.5)
            assert sim.replica("a", target).engine.applied > stored  # the timer has fired
            assert sim.call("a", "HLEN large{g}") == len(FIELDS) - 3 + target


def test_keys_that_are_written_just_before_a_handover_keep_their_ttls():
    with Sim(1, shards=3) as sim:
        put_ahead(sim, 1)
        stage(sim, "g", target=2)
        client, keys = sim.connect("a"), []
        sim.world.delays_handover = False
        while sim["a"].core.maps.current.copying:
            keys.append(f"key{len(keys)}{{g}}")
            assert client(f"SET {keys[-1]} v EX 1800") == b"OK"
        assert ttls(sim, [f"TTL {key}" for key in keys]) == after(0, [1800] * len(keys))


@pytest.mark.slow
@pytest.mark.campaign
@finds("slew_during_conversion")
def test_a_long_copy_is_not_repeated_while_the_clocks_converge():
    for ahead in (1, 2):
        with Sim(1, shards=3) as sim:
            put_ahead(sim, ahead)
            stage(sim, "g", target=2)
            attempt = sim.replica("a", 1).machine.migration.copy.attempt
            sim.run(110)
            assert sim.replica("a", 1).machine.migration.copy.attempt == attempt
            sim.call("a", "SET lock{g} v PX 900")
            hand_over(sim)
            assert sim.call("a", "PTTL lock{g}") == pytest.approx(750, abs=150)


@pytest.mark.slow
def test_the_copy_is_repeated_if_the_difference_changes():
    with Sim(1, shards=3, tunables=Tunables(clock_jump_accepted_after_s=1)) as sim:
        put_ahead(sim, 1)
        sim.call("a", "SET key{g} v EX 1800")
        stage(sim, "g", target=2)
        sim["a"].wall_offset_s += 3600  # moves the target's time, but does not reach the source's
        sim.run(2)
        finish_move(sim)
        assert 1780 < sim.call("a", "TTL key{g}") < 1800


# -- archives


def restored_ttls(archiver, sim):
    """Returns the TTL of each key and hash field in a restore of the newest point."""
    period, output = period_of(archiver.archive), io.BytesIO()
    now_ms = now_us(sim) // 1000
    restore = Restore(Catalog.read(archiver.archive), Point(period, period.until_us), RestoreScope(), print, now_ms)
    restore.write(output, lambda *_: None)
    keys = [item for item in files.read(output.getvalue()) if isinstance(item, files.Key)]
    expiries = {key.name: key.expire_ms for key in keys if key.expire_ms}
    expiries |= {field: at_ms for key in keys for field, at_ms in rdb.load(key.payload, 1 << 20).expiries.items()}
    return {name.decode(): (at_ms - now_ms) / 1000 for name, at_ms in expiries.items()}


WRITES = (
    "SET ahead{g} v EX 1800", "SET other{a} v EX 1800", "HSETEX hash{g} EX 1800 FIELDS 1 field v",
    "SET gone{g} v PX 500", "HSETEX gone-hash{g} PX 500 FIELDS 1 gone v", "DEBUG PAUSE-CRON 1",
)  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("is_in_base_copy", [True, False])
def test_a_restore_has_unix_times(is_in_base_copy):
    with Sim(1, shards=3) as sim:
        put_ahead(sim, 1)
        archiver = None if is_in_base_copy else SimArchiver(sim)
        sim.connect("a").pipeline(*WRITES)
        sim.run(10)
        archiver = archiver or SimArchiver(sim)
        archiver.catch_up()
        assert restored_ttls(archiver, sim) == pytest.approx(
            dict.fromkeys(["ahead{g}", "other{a}", "field"], 1790), abs=2
        )


@pytest.mark.slow
def test_a_restore_infers_the_difference_if_an_earlier_release_has_written_the_archive():
    with Sim(1, shards=3) as sim:
        put_ahead(sim, 1)
        archiver = SimArchiver(sim)
        sim.connect("a").pipeline(*WRITES[:3])
        take = archiver.sequencer.take

        def take_without_ahead():
            header, blocks = take()
            for cursor in header.cursors.values():
                cursor.ahead_ms = 0
            return header, blocks

        archiver.sequencer.take = take_without_ahead
        archiver.catch_up()
        assert restored_ttls(archiver, sim) == pytest.approx(
            dict.fromkeys(["ahead{g}", "other{a}", "field"], 1800), abs=2
        )


@pytest.mark.slow
def test_a_lost_key_that_has_moved_to_a_shard_that_is_ahead_is_restored_with_its_expiries():
    with Sim(1, shards=3, read_cache_bytes=0) as sim:
        put_ahead(sim, 2)
        sim.connect("a").pipeline("SET string{g} v EX 1800", "HSETEX hash{g} EX 1800 FIELDS 1 field v")
        began_at = sim.world.now
        trim_logs(sim, force=True)  # otherwise the node repairs the keys from its log
        archiver = SimArchiver(sim)
        mark(sim.replica("a", 1).engine, [b"string{g}", b"hash{g}"])
        stage(sim, "g", target=2)
        finish_move(sim)
        archiver.catch_up()
        left_s = 1800 - (sim.world.now - began_at)
        assert restored_ttls(archiver, sim) == pytest.approx({"string{g}": left_s, "field": left_s}, abs=2)


# -- standbys


@pytest.mark.slow
def test_a_standby_gets_unix_times_in_its_first_copy_and_in_updates():
    reads = []

    def first(sim):
        put_ahead(sim, 0, 1)
        reads.extend(fill(sim, "{a}"))

    def record(sim):
        recorded.extend([sim.world.now, ttls(sim, reads)])

    edits = ["EXPIRE streamed{a} 900", "HEXPIRE large{a} 700 FIELDS 1 f5", "EXPIRE list{a} 800"]
    recorded = []
    recording = Recording(first, edits, lambda sim: reads.extend(fill(sim, "{g}")), record)
    with Sim(nodes=1) as sim:
        Standby(sim, recording).follow()
        assert ttls(sim, reads) == after(sim.world.now - recorded[0], recorded[1])


@pytest.mark.slow
@pytest.mark.usefixtures("writable_standby")
def test_the_check_of_a_standby_permits_a_key_to_expire_as_much_earlier_as_its_shard_has_run_slow(monkeypatch):
    def first(sim):
        put_ahead(sim, 0, 1)
        sim.connect("a").pipeline("SET early v EX 20", "SET late v EX 100")

    monkeypatch.setattr(clock, "SLEW", 0.5)
    monkeypatch.setattr(invariants, "SLOWEST", 0.4)
    recording = Recording(first, lambda sim: sim.run(1), lambda sim: sim.run(20))
    with Sim(nodes=1) as sim:
        standby = Standby(sim, recording)
        standby.follow()
        sim.run(sim.call("a", "TTL early") + 1)
        assert sim.call("a", "EXISTS early late") == 1
        standby.follow()  # another process
        assert standby.position().is_consistent
        sim.call("a", "DEL late")
        with pytest.raises(StandbyError, match="lacks the key 'late'"):
            standby.follow()
