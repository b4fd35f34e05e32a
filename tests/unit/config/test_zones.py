"""The option `zone`, and the key of the same name in `[[cluster.nodes]]`."""

from __future__ import annotations

from pathlib import Path

import pytest

from respkv.cluster.topology import Topology
from respkv.config import ConfigError, load


def write(directory: Path, *zones: str) -> Path:
    file = directory / "respkv.toml"
    nodes = [
        f'[[cluster.nodes]]\nid = "n{i}"\nhost = "h{i}"\nport = 6379\nzone = "{zone}"\n'
        for i, zone in enumerate(zones, 1)
    ]
    file.write_text('[cluster]\nsecret = "s"\nreplicas = 2\n' + "".join(nodes))
    return file


def test_only_the_listed_zones_decide_the_founding_placement(tmp_path: Path) -> None:
    file = write(tmp_path, "a", "a", "b")
    listed, overridden = load(file, {}), load(file, {"RESPKV_ZONE": "b"})
    assert (listed.zone, overridden.zone) == ("a", "b")
    assert Topology.from_config(listed).shards[0].replicas == ("n1", "n3")
    assert Topology.from_config(overridden) == Topology.from_config(listed)


def test_an_invalid_zone_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="zone: must be a name"):
        load(write(tmp_path, "a", "rack 2"), {})
