"""The snapshots that a node keeps for a cut. `tests/integration/test_export_cut.py` covers exports."""

from __future__ import annotations

from pathlib import Path

from respkv.shard.cross_shard.cuts import UNCLAIMED_MAX
from tests.sim.cluster import Sim


def open_data_files(directory: Path) -> list[Path]:
    targets = [link.resolve() for link in Path("/proc/self/fd").iterdir()]
    return [target for target in targets if target.parent == directory / "shard-1" and target.suffix == ".data"]


def test_unclaimed_snapshots_are_limited_and_are_closed_at_shutdown() -> None:
    with Sim(nodes=1, shards=3) as sim:
        node, count = sim["a"], UNCLAIMED_MAX + 3
        assert all(isinstance(cut, list) for cut in sim.connect("a").pipeline(*["BACKUP CUT"] * count))
        assert len(open_data_files(node.disk.root)) == 1 + UNCLAIMED_MAX
        sim.act("a", node.core.close)
        assert open_data_files(node.disk.root) == []
