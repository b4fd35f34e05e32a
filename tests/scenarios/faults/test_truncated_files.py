"""Data that has lost its end never passes for the state at an earlier log index, unless it is that state."""

from __future__ import annotations

import pytest

from respkv.keyspace.system import LAYOUT
from respkv.storage.conversion import convert
from respkv.storage.opening import check_directory
from respkv.storage.unreadable import mark
from tests.sim.cluster import Sim
from tests.sim.mutations import finds
from tests.sim.storage import edited
from tests.support.damage import Damage

pytestmark = pytest.mark.slow


@finds("partial_copy_has_an_index")
def test_a_converted_file_is_truncated():
    with Sim(nodes=1, engine="bitcask") as sim:
        sim.call("a", ["MSET", *(f"word:{number}" for number in range(8000))])
        for _ in range(20):
            sim.call("a", "INCR counter")
        with edited(sim, "a") as root:
            for engine in ("rocksdb", "bitcask"):
                convert(root / "shard-0", engine, **LAYOUT, segment_bytes=1 << 20)
            (file,) = root.glob("shard-0/*.data")
            Damage.TRUNCATED.apply(file, len(file.read_bytes().rstrip(b"\0")) * 3 // 4)
        sim["a"].was_wiped = False  # or it would ask to join
        sim.rejoin("a")
        assert sim.call("a", "DBSIZE") == 4001


@finds("lost_frames_ignored")
def test_the_file_with_a_marker_is_deleted():
    with Sim(engine="bitcask") as sim:
        sim.call("a", ["SET", "key", bytes(200_000)])
        sim.wait_caught_up()
        engine = sim.replica("c").engine
        engine.end_file()
        mark(engine, [b"key"])
        engine.reclaim(wholly=True)
        engine.merge()  # drops the record that the marker has replaced
        sim.kill("c")
        sim["c"].disk.damage(engine.files[-1].path, Damage.DELETED)
        findings = check_directory(engine.path, **LAYOUT)
        sim.rejoin("c")
        sim.assert_replicas_equal()
        assert [finding.file for finding in findings if finding.is_damage] == [engine.files[-1].path]
