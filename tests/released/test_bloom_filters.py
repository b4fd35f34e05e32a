"""Bloom filters, and the nodes and tools of the releases that support only cluster version 4."""

from __future__ import annotations

from pathlib import Path

import pytest

from respkv.admin.backup.directory import DirectoryDestination
from respkv.admin.client import ClientError
from tests.released.version import CURRENT, VERSION_4_PEERS, Program, Version, cluster, create_directory, single
from tests.support.archiving import ArchiverProcess, wait_restorable
from tests.support.cluster import STABLE_LEADERS, START_S, NodeProcess

pytestmark = pytest.mark.parametrize("version", VERSION_4_PEERS, ids=str)

REMEDY = "needs cluster version 5.* `.*respkv change upgrade"  # tools add their path if it is not in PATH


def test_a_mixed_cluster_refuses_filters_and_shares_its_users(
    version: Version, released: Program, tmp_path: Path
) -> None:
    with cluster(version.unpack("cluster", tmp_path), start=False, **STABLE_LEADERS) as nodes:
        current, _, old = nodes.nodes
        released.run(old)
        nodes.start()
        nodes.transfer_leadership(old)
        for command in ("BF.ADD", "BF.EXISTS"):
            with pytest.raises(ClientError, match=REMEDY):
                current.call(command, "filter", "item")
        with pytest.raises(ClientError, match="Unknown Redis command"):
            current.call("EVAL", "return redis.call('BF.ADD', KEYS[1], 'item')", "1", "filter", timeout_s=START_S)
        assert current.call("MODULE", "LIST") == old.call("MODULE", "LIST")
        check_users_are_shared(current, old)
        assert not any("peer_link_broken" in node.log() for node in nodes.nodes)


def check_users_are_shared(current: NodeProcess, old: NodeProcess) -> None:
    """The release keeps all rules except those about filters, which it discards when it changes any user."""

    def allowed(node: NodeProcess, user: str, *commands: str) -> list[bool]:
        return [node.call("ACL", "DRYRUN", user, command, "key", "item") == b"OK" for command in commands]

    current.call("ACL", "SETUSER", "app", "on", "~*", "+@read", "-@bloom", "+bf.add", timeout_s=START_S)
    assert allowed(current, "app", "BF.EXISTS", "BF.ADD") == [False, True]
    assert allowed(old, "app", "HGET", "SET") == [True, False]
    old.call("ACL", "SETUSER", "viewer", "on", "~*", "+@read", timeout_s=START_S)
    for user in ("app", "viewer"):
        assert allowed(current, user, "HGET", "SET", "BF.EXISTS", "BF.ADD") == [True, False, True, False]


@pytest.mark.campaign
@pytest.mark.parametrize("capacity", ["100", "2000000"])
def test_a_released_archiver_keeps_a_filter_that_only_current_tools_restore(
    released: Program, capacity: str, tmp_path: Path
) -> None:
    archive, file = str(tmp_path / "archive"), tmp_path / "dump.rdb"
    destination = DirectoryDestination(Path(archive), creates=True)
    with (
        single(tmp_path / "source") as source,
        ArchiverProcess(archive, tmp_path / "archiver.log", root=released.root) as archiver,
    ):
        source.call("BF.INSERT", "filter", "CAPACITY", capacity, "ITEMS", "copied")
        archiver.start(source)
        wait_restorable(destination, archiver.check_running)
        source.call("BF.ADD", "filter", "logged")
        wait_restorable(destination, archiver.check_running)
        with pytest.raises(AssertionError, match="WRONGTYPE"):
            released.python("-m", "respkv", "export", str(file), "--url", f"{source.host}:{source.port}")
        assert not file.exists()

    with single(create_directory(tmp_path / "target", released)) as target:
        restore = "-m", "respkv", "restore", archive, "--url", f"{target.host}:{target.port}"
        for program, reason in ((released, "WRONGTYPE|assert value is not None"), (CURRENT, REMEDY)):
            for flags in ([], ["--follow"]):
                with pytest.raises(AssertionError, match=reason):
                    program.python(*restore, *flags)
                assert not target.call("EXISTS", "filter")
                target.call("DEL", "respkv:standby")
                target.call("FLUSHALL")
        assert target.operate("change", "upgrade", "--yes").returncode == 0
        CURRENT.python(*restore)
        assert target.call("BF.MEXISTS", "filter", "copied", "logged", "absent") == [1, 1, 0]
