"""`python -m tests.crash.harness.full_disk DIRECTORY` runs nodes on file systems of a few megabytes that fill up.

Run it inside `tests.crash.harness.isolated`, which permits the mounts. The scenarios are:

1. All nodes run out of space. Clients free some by deleting keys while other files leave little more than the last
reserve, and then by deleting one large collection.

2. The disks fill up again. Writes are rejected as not applied before anything is appended, reads and restarts work, and
writes resume when there is more space.

3. One node loses its free space without warning. Its replicas halt, the others continue, and it recovers by itself once
there is space. Until it has given up its shards, writes to them may be rejected or time out.

4. A single node with default settings serves a client at full speed. Writes are rejected in time, repeated starts need
little space, and FLUSHALL frees space even with a single data file. The same holds on a small disk whose headroom is
less than one journal segment.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import redis

from tests.support.cluster import NodeProcess, TestCluster, wait_until

SMALL_MB = 48
LARGE_MB = 128
ALONE_MB = 500
DEFAULTS = {"JOURNAL_SEGMENT_BYTES": "64mb", "SEGMENT_BYTES": "128mb"}
OPTIONS = {
    "DISK_HEADROOM_BYTES": "16mb",
    "JOURNAL_SEGMENT_BYTES": "2mb",
    "JOURNAL_KEEP_BYTES": "2mb",
    "SEGMENT_BYTES": "2mb",
}
RESERVE_MB = 4  # a quarter of the headroom
VALUE = b"v" * 16_384


class Disk:
    """An in-memory file system for one node's data."""

    def __init__(self, path: Path, size_mb: int) -> None:
        self.path = path
        path.mkdir()
        self._mount("mount", "-t", "tmpfs", "-o", f"size={size_mb}m", "tmpfs", str(path))

    def resize(self, size_mb: int) -> None:
        self._mount("mount", "-o", f"remount,size={size_mb}m", str(self.path))

    def fill(self, leave: int = 0) -> None:
        """Fills the file system with an unrelated file, leaving `leave` bytes free."""
        with (self.path / "ballast").open("ab", buffering=0) as file:
            try:
                while shutil.disk_usage(self.path).free > leave:
                    file.write(bytes(1 << 16))
            except OSError:
                pass

    def empty(self) -> None:
        (self.path / "ballast").unlink()

    @staticmethod
    def _mount(*command: str) -> None:
        done = subprocess.run(command, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr


def fill_up(node: NodeProcess, value: bytes = VALUE) -> int:
    """Writes until a write is rejected, and returns how many were acknowledged."""
    count, refusal = 0, ""
    with node.client() as client:
        while not refusal:
            try:
                assert client.set(f"k{count}", value)
                count += 1
            except redis.ResponseError as error:
                refusal = str(error)
    assert refusal.startswith("MISCONF"), refusal
    assert refusal.endswith("not applied"), refusal
    return count


def check_reads(cluster: TestCluster, count: int) -> None:
    for node in cluster.nodes:
        with node.client() as client:
            pipe = client.pipeline(transaction=False)
            for number in range(count):
                pipe.get(f"k{number}")
            assert [number for number, value in enumerate(pipe.execute()) if value != VALUE] == []
            assert client.get(f"k{count}") is None, "a write that was rejected as not applied is present"


def has_capacity(node: NodeProcess) -> bool:
    return node.info()["writes_refused"] == "0"


def accepts_writes(node: NodeProcess) -> bool:
    with node.client() as client:
        return bool(client.set("again", "x"))


def wait_reclaimed(cluster: TestCluster) -> None:
    wait_until(
        lambda: all(map(has_capacity, cluster.nodes)) and all(map(accepts_writes, cluster.nodes)),
        "the space of deleted data is reclaimed",
    )


def refuses(client: redis.Redis, command: str) -> bool:
    try:
        client.execute_command(*command.split())
    except redis.ResponseError as error:
        if not str(error).startswith(("MISCONF", "no such key")):
            raise
        return str(error).startswith("MISCONF")
    return False


def check_deletes_free_space(cluster: TestCluster, disks: list[Disk]) -> None:
    """Frees space with plain and transactional deletes, through a node other than the one that filled the disks."""
    count = fill_up(cluster.nodes[0])
    for disk in disks:
        disk.fill(leave=RESERVE_MB + 3 << 20)
    with cluster.nodes[1].client() as client:
        wait_until(lambda: refuses(client, "RENAME absent {absent}:2"), "writes that add data are rejected")
        assert client.expire("k0", 1000)
        assert client.getdel(f"k{count - 1}") == VALUE
        count -= 1
        assert client.acl_setuser("alice", enabled=False)
        for number in range(0, count, 2):
            pipe = client.pipeline(transaction=True)
            pipe.delete(f"k{number}").exists(f"k{number}")
            assert pipe.execute() == [1, 0]
        keys = [f"k{number}" for number in range(1, count, 2)]
        assert client.delete(*keys[::2]) == len(keys[::2])
    wait_reclaimed(cluster)
    with cluster.nodes[2].client() as client:
        assert client.mget(keys[1::2]) == [VALUE] * len(keys[1::2])
        assert client.flushall()
    for disk in disks:
        disk.empty()
    cluster.assert_replicas_equal()
    print(f"clients: made room by deleting most of {count} keys")


def check_deleting_a_large_collection(cluster: TestCluster) -> None:
    """Removing the parts of a large collection takes writes, which must succeed while clients cannot add data."""
    count = 0
    with cluster.nodes[0].client() as client, cluster.nodes[1].client() as other:
        while not refuses(client, "HSET large " + " ".join(f"field:{count + n} {'v' * 1000}" for n in range(50))):
            count += 50
        assert other.hlen("large") == count
        assert other.hget("large", f"field:{count - 1}") == VALUE[:1000]
        assert other.delete("large") == 1
    wait_reclaimed(cluster)
    cluster.assert_replicas_equal()
    print(f"clients: made room by deleting a hash of {count} fields")


def check_all_disks_full(cluster: TestCluster, disks: list[Disk]) -> None:
    count = fill_up(cluster.nodes[0])
    check_reads(cluster, count)
    for node in cluster.nodes:
        assert node.stop() == 0
        node.start()
        cluster.wait_ready()
    check_reads(cluster, count)
    for disk in disks:
        disk.resize(LARGE_MB)
    for node in cluster.nodes:
        wait_until(lambda node=node: accepts_writes(node), "writes resume")
    cluster.assert_replicas_equal()
    print(f"all nodes: refused after {count} writes, reads went on, so did writes with more room")


def check_one_disk_full(cluster: TestCluster, disk: Disk) -> None:
    victim, *others = reversed(cluster.nodes)
    disk.fill()
    refusals: set[str] = set()
    with others[0].client() as client:
        for number in range(500):
            try:
                assert client.set(f"more{number % 100}", VALUE)
            except redis.ResponseError as error:
                refusals.add(str(error).split(" ")[0])
        assert refusals <= {"MISCONF", "TIMEOUT"}
    wait_until(lambda: "replica_halted" in victim.log() and accepts_writes(victim), "the node forwards writes")
    disk.empty()
    wait_until(lambda: has_capacity(victim), "the node recovers")
    cluster.assert_replicas_equal()
    print("one node: halted, forwarded, caught up")


def check_client_at_full_speed(directory: Path) -> None:
    disk = Disk(directory / "disk-alone", ALONE_MB)
    cluster = TestCluster(directory / "alone", 1, 1, **DEFAULTS)
    (node,) = cluster.nodes
    node.options["DIR"] = str(disk.path / "data")
    try:
        cluster.start()
        count, refused = 0, False
        with node.client() as client:
            while not refused:
                pipe = client.pipeline(transaction=False)
                for number in range(count, count + 40):
                    pipe.set(f"k{number}", 4 * VALUE)
                replies = pipe.execute(raise_on_error=False)
                refused = any(isinstance(reply, redis.ResponseError) for reply in replies)
                count += replies.count(True)
        assert not any(str(reply).split(" ")[0] not in {"True", "MISCONF"} for reply in replies)
        disk.fill(leave=1 << 20)
        for end in (node.stop, node.kill, node.stop):
            end()
            node.start()
            cluster.wait_ready()
            assert node.call("DBSIZE") == count
            assert node.call("GET", f"k{count - 1}") == 4 * VALUE
        disk.empty()
        wait_until(lambda: not has_capacity(node) and node.call("FLUSHALL") == b"OK", "FLUSHALL is accepted")
        wait_until(lambda: has_capacity(node) and accepts_writes(node), "the space is reclaimed")
    finally:
        for node in cluster.running:
            node.kill()
    print(f"alone: refused after {count} writes at full speed, starts with little free space")


def check_headroom_below_segment_size(directory: Path) -> None:
    disk = Disk(directory / "disk-tight", 200)
    cluster = TestCluster(directory / "tight", 1, 1, DISK_HEADROOM_BYTES="60mb", **DEFAULTS)
    (node,) = cluster.nodes
    node.options["DIR"] = str(disk.path / "data")
    try:
        cluster.start()
        count = fill_up(node, 8 * VALUE)
        assert node.stop() == 0  # a start allocates a journal segment, too
        node.start()
        cluster.wait_ready()
        assert node.call("DEL", *(f"k{number}" for number in range(count))) == count
        wait_until(lambda: has_capacity(node) and accepts_writes(node), "the space of the deleted keys is reclaimed")
    finally:
        for node in cluster.running:
            node.kill()
    print(f"small disk: refused after {count} writes, accepted DEL")


def main(directory: Path) -> None:
    directory.mkdir(exist_ok=True)
    disks = [Disk(directory / f"disk-{number}", SMALL_MB) for number in (1, 2, 3)]
    cluster = TestCluster(directory / "cluster", 3, 3, **OPTIONS)
    for node, disk in zip(cluster.nodes, disks, strict=True):
        node.options["DIR"] = str(disk.path / "data")
    try:
        cluster.start()
        check_deletes_free_space(cluster, disks)
        check_deleting_a_large_collection(cluster)
        check_all_disks_full(cluster, disks)
        check_one_disk_full(cluster, disks[-1])
    finally:
        for node in cluster.running:
            node.kill()
    check_client_at_full_speed(directory)
    check_headroom_below_segment_size(directory)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
