"""A cluster goes from one shard to four and then to two under load, and no client notices."""

from __future__ import annotations

import io
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import islice
from pathlib import Path

import pytest

from respkv.admin.client import Address
from respkv.admin.transfer import files
from respkv.admin.transfer.export.exporting import write_export
from tests.crash.harness.application import cluster_client
from tests.crash.harness.growth import UNDISTURBED
from tests.crash.harness.scaling import LARGE_VALUE, SMALL_KEYS, ScalingTrial
from tests.released import datatypes
from tests.support.cluster import NodeProcess, TestCluster, wait_until
from tests.support.wire import Wire

pytestmark = pytest.mark.campaign

OPTIONS = UNDISTURBED | {"ELECTION_TIMEOUT_MS": "6000"}
EXTRA_MOVED_MAX = 0.02
TAGS = "abcd"  # "a" stays on shard 0, and the others move up to three times
EXPIRING_DB = 9
TTL_S = 15  # usually longer than the first change, so that the keys expire on another shard


def test_no_command_fails_from_one_shard_to_four_to_two(tmp_path: Path) -> None:
    with ScalingTrial(tmp_path / "cluster", shards=1, **OPTIONS) as trial:
        cluster = trial.cluster
        first, last = cluster["n1"], trial.join()  # with four nodes, each shard has one node without a replica
        wait_until(lambda: stores_large_value(first, shard=0), "the large value is in a data file")
        with cluster_client(first), blocked_clients(last, first), last.client() as client:
            write_expiring_keys(first)
            scan, scanned = client.scan_iter("small:*", count=100), set()
            for count in (2, 3, 4):
                scanned.update(islice(scan, len(SMALL_KEYS) // 8))
                before = cluster.shards_of(SMALL_KEYS)
                trial.change("shard", "add")
                after = cluster.shards_of(SMALL_KEYS)
                moved_to = [new for old, new in zip(before, after, strict=True) if new != old]
                assert set(moved_to) == {count - 1}
                assert abs(len(moved_to) / len(SMALL_KEYS) - 1 / count) <= EXTRA_MOVED_MAX
            wait_until(lambda: not stores_large_value(first, shard=0), "shard 0 has freed the space of a moved key")
            for shard in ("1", "2"):
                scanned.update(islice(scan, len(SMALL_KEYS) // 8))
                trial.change("shard", "remove", shard)
            assert scanned.union(scan) == set(SMALL_KEYS)
        assert cluster.shard_ids == [0, 3]
        wait_until(lambda: not list(cluster.directory.glob("*/shard-[12]*")), "the removed shards' files are deleted")
        wait_until(
            lambda: all(f"db{EXPIRING_DB}" not in node.info() for node in cluster.nodes),
            "the keys have expired without being read",
        )
        trial.assert_undisturbed()
        trial.verify()
        check_whole_keyspace_commands(cluster)


def stores_large_value(node: NodeProcess, shard: int) -> bool:
    return any(LARGE_VALUE[:1000] in path.read_bytes() for path in (node.directory / f"shard-{shard}").glob("*.data"))


def write_expiring_keys(node: NodeProcess) -> None:
    """Writes strings that expire, and hashes that disappear when their only field expires."""
    with node.client(db=EXPIRING_DB) as client:
        transaction = client.pipeline()
        for tag in TAGS:
            transaction.set(f"string{{{tag}}}", "value", ex=TTL_S)
            transaction.hset(f"hash{{{tag}}}", "field", "value").hexpire(f"hash{{{tag}}}", TTL_S, "field")
        transaction.execute()


@contextmanager
def blocked_clients(node: NodeProcess, writer: NodeProcess) -> Iterator[None]:
    """Blocks clients of `node` on lists, sorted sets and streams. After the block, a write must wake each of them."""
    with ExitStack() as stack:
        waiting = []
        for tag in TAGS:
            queue, ranking, stream = (f"{kind}{{{tag}}}" for kind in ("queue", "ranking", "events"))
            writer.call("XGROUP", "CREATE", stream, "group", "$", "MKSTREAM")
            for command, wake in (
                (f"BLPOP never{{{tag}}} {queue} 0", f"RPUSH {queue} wake"),
                (f"BZPOPMIN {ranking} 0", f"ZADD {ranking} 1 wake"),
                (f"XREADGROUP GROUP group reader BLOCK 0 STREAMS {stream} >", f"XADD {stream} * field wake"),
                (f"XREAD BLOCK 0 STREAMS plain{stream} $", f"XADD plain{stream} * field wake"),
            ):
                wire = stack.enter_context(Wire(node.port))
                wire.send(command)
                waiting.append((wire, command, wake))
        yield
        for wire, command, wake in waiting:
            writer.call(*wake.split())
            assert "b'wake'" in repr(wire.reply()), command


def check_whole_keyspace_commands(cluster: TestCluster) -> None:
    """Commands that address every shard must skip the gap that the removed shards left in the numbering."""
    first, last = cluster.nodes[0], cluster.nodes[-1]
    datatypes.modify(last, 1)
    exported = io.BytesIO()
    write_export(Address(last.host, last.port), exported, lambda *_: None, pytest.fail)
    names = [getattr(item, "name", b"") for item in files.read(exported.getvalue())]  # libraries have no name
    assert sorted(name for name in names if name.startswith(b"small:")) == sorted(SMALL_KEYS)
    assert last.call("FLUSHALL") == b"OK"
    assert first.call("DBSIZE") == 0
    sha = last.call("SCRIPT", "LOAD", "return redis.call('INCR', KEYS[1])")
    keys = [cluster.keys_of_shard(shard, 1)[0] for shard in cluster.shard_ids]
    assert [first.call("EVALSHA", sha, "1", key) for key in keys] == [1, 1]
