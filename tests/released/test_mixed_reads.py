"""Keyspace reads and the scripts of tracking clients, with leaders of the previous release."""

from __future__ import annotations

from pathlib import Path

from tests.released.version import CURRENT, Program, cluster
from tests.support.cluster import STABLE_LEADERS
from tests.support.wire import Wire

GET_ALL = "for _, key in ipairs(ARGV) do redis.call('GET', key) end return redis.call('GET', KEYS[1])"


def test_a_mixed_cluster_lists_all_keys_and_tracks_declared_ones(released: Program, tmp_path: Path) -> None:
    released.python("-m", "respkv", "cluster", str(tmp_path / "data"), "--init-only", "--shards", "3")
    with cluster(tmp_path / "data", released, start=False, **STABLE_LEADERS) as nodes:
        old, current, _ = nodes.nodes  # the coordinator is of the release
        CURRENT.run(current)
        nodes.start()
        nodes.wait_preferred_leaders()
        keys = [nodes.keys_of_shard(shard, 1)[0] for shard in range(3)]
        with old.client() as writer, Wire(current.port) as reader:
            writer.mset(dict.fromkeys(keys, 0))
            assert (reader("DBSIZE"), len(reader("KEYS *"))) == (3, 3)
            reader.pipeline("HELLO 3", "CLIENT TRACKING ON NOLOOP")
            for key in keys:
                for name, undeclared in (("EVAL", []), ("EVAL_RO", []), ("EVAL_RO", keys)):
                    assert isinstance(reader([name, GET_ALL, 1, key, *undeclared]), bytes)
                    writer.incr(key)
                    assert reader.reply() == [b"invalidate", [key.encode()]]
