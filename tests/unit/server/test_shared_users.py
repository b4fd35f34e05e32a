"""Replication of the ACL users record: which version a node adopts, and when a change is acknowledged."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from structlog.testing import capture_logs

from respkv.acl.user import User
from respkv.commands.core.table import Growth, resolve
from respkv.fileio.disk import Disk
from respkv.keyspace.system import SystemRecord
from respkv.net.schema import BadMessage
from respkv.replies.reply import OK, RespError
from respkv.server.auth.users import USERS_ACK, USERS_RECORD
from respkv.server.auth.users_file import has_stored_users, write_record
from respkv.server.commands.acl import acl_deluser
from respkv.server.session.session import Session
from respkv.shard.pipeline.batching.admission import Restriction
from tests.support import virtual_time
from tests.support.system_record import Shard
from tests.support.virtual_time import on_virtual_time
from tests.unit.server.user_fakes import Node, run_loop

ALICE = b"user alice on nopass resetchannels -@all\n"
BOB = b"user bob off resetchannels -@all\n"


def deletion_of_bob(answers: list[Any]) -> Any:
    args, session = [b"ACL", b"DELUSER", b"bob"], Session(cluster_view=False, user=User(b"admin"), authenticated=True)
    return SimpleNamespace(spec=resolve(args), args=args, session=session, later_exclusive=lambda: answers.append)


@on_virtual_time
async def test_a_change_is_acknowledged_when_all_connected_peers_have_it(tmp_path: Path) -> None:
    node = Node(tmp_path, Shard(), ("n2", "n3"))
    answers = node.add_user(b"bob")
    await run_loop()
    assert [message[:3] for _, message in node.sent if message[0] == USERS_RECORD] == []  # it has no record yet
    node.receive("n2", [USERS_RECORD, 0, 0, b""])
    await run_loop()
    node.receive("n2", [USERS_ACK, 0, 1])
    await run_loop()
    assert answers == []
    node.receive("n3", [USERS_ACK, 0, 1])
    await run_loop()
    assert answers == [OK]


@on_virtual_time
async def test_a_broken_link_is_not_waited_for(tmp_path: Path) -> None:
    node = Node(tmp_path, Shard(), ("n2",))
    node.access.mark_known()
    answers = node.add_user(b"bob")
    await run_loop()
    assert ("n2", (USERS_RECORD, 0, 1, BOB)) in node.sent
    assert answers == []
    del node.links["n2"]
    node.shared_users.link_down("n2")
    await run_loop()
    assert answers == [OK]


@on_virtual_time
async def test_a_change_that_loses_a_race_is_retried_on_the_newer_record(tmp_path: Path) -> None:
    shard = Shard()
    shard.competing = [ALICE, ALICE.replace(b"alice", b"carol")]
    node = Node(tmp_path, shard)
    answers = node.add_user(b"bob")
    await run_loop()
    assert answers == [OK]
    assert shard.record.version == 3
    assert set(node.access.users) == {b"bob", b"carol", b"default"}  # `carol` replaced all of alice's record


@pytest.mark.parametrize("least", [Growth.FEW_BYTES, Growth.REWRITES, Growth.ADDS])
@on_virtual_time
async def test_users_can_be_changed_as_long_as_keys_can_be_deleted(tmp_path: Path, least: Growth) -> None:
    shard, error = Shard(), RespError("MISCONF no room")
    shard.admission.restriction = Restriction(error, least)
    node = Node(tmp_path, shard)
    answers = node.add_user(b"bob")
    await run_loop()
    is_refused = least is Growth.FEW_BYTES
    assert answers == [error if is_refused else OK]
    assert shard.record.version == (0 if is_refused else 1)  # a refused change is never proposed


@on_virtual_time
async def test_deleting_a_user_that_only_shard_0_knows_deletes_it(tmp_path: Path) -> None:
    shard, answers = Shard(), []
    shard.record = SystemRecord(1, BOB)
    node = Node(tmp_path, shard)
    call = deletion_of_bob(answers)
    for _ in range(2):
        acl_deluser(call, node.shared_users)
        await run_loop()
    assert (answers, shard.record.content) == ([1, 0], b"")


@on_virtual_time
async def test_no_reply_rests_on_a_copy_whose_successor_is_unparsable(tmp_path: Path) -> None:
    shard, answers = Shard(SystemRecord(1, b"user bob on rule-of-a-later-release\n")), []
    node = Node(tmp_path, shard)
    call = deletion_of_bob(answers)
    acl_deluser(call, node.shared_users)
    await run_loop()
    assert "cannot read the stored users" in str(answers[0])
    retried = node.add_user(b"alice")
    await run_loop()
    assert ([*map(str, retried)], shard.record.version) == ([str(answers[0])], 1)


@on_virtual_time
async def test_deleting_nobody_leaves_the_configured_users_in_force(tmp_path: Path) -> None:
    shard, answers = Shard(), []
    node = Node(tmp_path, shard, user=("alice on >secret",))
    call = deletion_of_bob(answers)
    acl_deluser(call, node.shared_users)
    await run_loop()
    assert (answers, shard.record.version) == ([0], 0)


@on_virtual_time
async def test_a_rule_is_rejected_only_if_it_fails_on_the_current_users(tmp_path: Path) -> None:
    shard, answers = Shard(), []
    shard.record = SystemRecord(1, b"user bob off >leaked\n")
    node = Node(tmp_path, shard)
    for _ in range(2):
        node.shared_users.change(lambda users: (users.with_rules(b"bob", [b"<leaked"], False), OK), answers.append)
        await run_loop()
    assert (answers[0], shard.record) == (OK, (2, BOB))
    assert "does not exist" in str(answers[1])


@on_virtual_time
async def test_a_node_remembers_that_no_record_exists(tmp_path: Path) -> None:
    node = Node(tmp_path, Shard(), ("n2",))
    node.shared_users.tick()
    await run_loop()
    assert not Node(tmp_path, Shard()).access.known
    node.receive("n2", [USERS_RECORD, 0, 0, b""])
    await run_loop()
    assert Node(tmp_path, Shard()).access.open
    assert not has_stored_users(node.file)
    node.receive("n2", [USERS_RECORD, 0, 1, b"user default off\n"])
    await run_loop()
    assert not Node(tmp_path, Shard()).access.open
    assert has_stored_users(node.file)


@on_virtual_time
async def test_a_record_without_default_does_not_open_a_default_that_the_configuration_closes(tmp_path: Path) -> None:
    node = Node(tmp_path, Shard(), ("n2",), user=("default off",))
    node.receive("n2", [USERS_RECORD, 0, 1, BOB])
    assert node.access.known
    assert not node.access.open


@on_virtual_time
async def test_the_newest_record_wins_regardless_of_its_sender(tmp_path: Path) -> None:
    node = Node(tmp_path, Shard(), ("n2", "n3"))
    assert not node.access.known
    node.receive("n2", [USERS_RECORD, 0, 5, ALICE])
    assert node.access.known
    assert set(node.access.users) == {b"alice", b"default"}
    await run_loop()
    assert ("n3", (USERS_RECORD, 0, 5, ALICE)) in node.sent
    node.sent.clear()
    node.receive("n3", [USERS_RECORD, 0, 4, BOB])  # outdated, so n3 is sent the newer record
    assert set(node.access.users) == {b"alice", b"default"}
    assert node.sent == [("n3", (USERS_RECORD, 0, 5, ALICE))]
    await run_loop()
    node.receive("n3", [USERS_RECORD, 0, 6, BOB])
    await run_loop()
    assert ("n3", (USERS_ACK, 0, 6)) in node.sent


@on_virtual_time
async def test_a_copy_is_durable_before_it_is_confirmed_and_is_read_at_startup(tmp_path: Path) -> None:
    node = Node(tmp_path, Shard(), ("n2",))
    node.receive("n2", [USERS_RECORD, 0, 5, ALICE])
    assert node.sent == []
    await run_loop()
    assert node.sent == [("n2", (USERS_ACK, 0, 5))]
    restarted = Node(tmp_path, Shard())
    assert restarted.access.known
    assert restarted.access.record == (5, ALICE)
    data = bytearray((tmp_path / "users").read_bytes())
    data[10] ^= 1
    (tmp_path / "users").write_bytes(data)
    assert not Node(tmp_path, Shard()).access.known  # a corrupt copy admits no client


@on_virtual_time
async def test_a_node_never_sends_an_older_version_after_a_newer_one(tmp_path: Path) -> None:
    """While a copy is being written, another peer may send a newer version."""
    node = Node(tmp_path, Shard(), ("n2", "n3"))
    node.worker.free.clear()
    node.receive("n2", [USERS_RECORD, 0, 7, ALICE])
    node.receive("n3", [USERS_RECORD, 0, 8, BOB])
    await run_loop()
    node.worker.free.set()
    await run_loop()
    assert node.sent == [("n2", (USERS_RECORD, 0, 8, BOB)), ("n3", (USERS_ACK, 0, 8))]


@on_virtual_time
async def test_a_local_change_is_durable_before_it_is_acknowledged(tmp_path: Path) -> None:
    node = Node(tmp_path, Shard())
    node.worker.free.clear()
    answers = node.add_user(b"bob")
    await run_loop()
    assert b"bob" in node.access.users
    assert answers == []
    node.worker.free.set()
    await run_loop()
    assert answers == [OK]
    assert Node(tmp_path, Shard()).access.record == (1, BOB)


@on_virtual_time
async def test_a_failed_write_of_the_copy_is_not_confirmed_and_is_retried(tmp_path: Path) -> None:
    node = Node(tmp_path, Shard(), ("n2",))
    node.file.mkdir()
    node.receive("n2", [USERS_RECORD, 0, 5, ALICE])
    await run_loop()
    assert node.sent == []
    node.file.rmdir()
    node.receive("n2", [USERS_RECORD, 0, 5, ALICE])
    await run_loop()
    assert node.sent == [("n2", (USERS_ACK, 0, 5))]


def test_a_failed_write_of_the_copy_is_retried_on_every_tick_and_logged_once(tmp_path: Path) -> None:
    async def scenario() -> None:
        node = Node(tmp_path, Shard(), ("n2",))
        node.file.mkdir()
        node.receive("n2", [USERS_RECORD, 0, 5, ALICE])
        for _ in range(3):
            await run_loop()
            assert not node.shared_users.is_durable  # so the node keeps its replica of shard 0
            node.shared_users.tick()
        await run_loop()
        node.file.rmdir()
        node.shared_users.tick()
        await run_loop()
        assert node.shared_users.is_durable
        assert node.sent == [("n2", (USERS_ACK, 0, 5))]
        assert Node(tmp_path, Shard()).access.record == (5, ALICE)

    with capture_logs() as logs:
        virtual_time.run(scenario())
    assert [entry["event"] for entry in logs].count("users_file_not_written") == 1


@on_virtual_time
async def test_an_unparsable_copy_admits_no_client(tmp_path: Path) -> None:
    node = Node(tmp_path, Shard())
    write_record(node.file, SystemRecord(5, b"nonsense\n"), Disk())
    restarted = Node(tmp_path, Shard())
    assert restarted.access.is_unreadable
    assert not restarted.access.open


@on_virtual_time
async def test_the_next_change_restores_a_record_that_shard_0_has_lost(tmp_path: Path) -> None:
    """After a power loss, shard 0 may lack writes that were not synced, but a node's copy is always durable."""
    shard = Shard()
    shard.record = SystemRecord(3, b"")
    node = Node(tmp_path, shard)
    node.receive("n2", [USERS_RECORD, 0, 9, ALICE])
    answers = node.add_user(b"bob")
    await run_loop()
    assert answers == [OK]
    assert shard.record == (10, ALICE + BOB)


@pytest.mark.parametrize("first", [ALICE, BOB])
@on_virtual_time
async def test_a_tie_between_two_records_is_broken_deterministically(tmp_path: Path, first: bytes) -> None:
    second = BOB if first is ALICE else ALICE
    node = Node(tmp_path, Shard(), ("n2", "n3"))
    node.receive("n2", [USERS_RECORD, 0, 9, first])
    await run_loop()
    node.sent.clear()
    node.receive("n3", [USERS_RECORD, 0, 9, second])
    await run_loop()
    assert node.access.record == (9, BOB)
    notified = ["n3"] if first is BOB else ["n2", "n3"]  # the peers that may hold the losing record
    assert node.sent == [(peer, (USERS_RECORD, 0, 9, BOB)) for peer in notified]
    assert Node(tmp_path, Shard()).access.record == (9, BOB)


@on_virtual_time
async def test_a_change_in_flight_at_shutdown_gets_a_timeout_error(tmp_path: Path) -> None:
    node = Node(tmp_path, Shard(), ("n2",))
    answers = node.add_user(b"bob")
    await run_loop()
    node.shared_users.stop()
    await run_loop()
    assert [str(answer).split()[0] for answer in answers] == ["TIMEOUT"]


@on_virtual_time
async def test_requirepass_applies_until_a_record_has_the_default_user(tmp_path: Path) -> None:
    node = Node(tmp_path, Shard(), requirepass="own")
    access = node.access
    access.mark_known()
    assert node.add_user(b"bob") is not None
    await run_loop()
    assert b"user default" not in access.record.content
    assert access.users[b"default"].accepts(b"own")
    assert not access.users[b"default"].accepts(b"")
    node.receive("n2", [USERS_RECORD, 0, 9, b"user default on >stored ~* &* +@all\n"])
    assert not access.users[b"default"].accepts(b"own")


@pytest.mark.parametrize(
    "message",
    [
        [USERS_RECORD, 0],
        [USERS_RECORD, 0, -1, b""],
        [USERS_RECORD, 0, 1, "text"],
        [USERS_ACK, 0, b"1"],
        [USERS_ACK, 0, 1, 2],
    ],
)
@on_virtual_time
async def test_a_malformed_message_breaks_the_link(tmp_path: Path, message: list[Any]) -> None:
    with pytest.raises(BadMessage):
        Node(tmp_path, Shard()).receive("n2", message)


@on_virtual_time
async def test_an_unparsable_record_closes_the_node_until_a_readable_one_follows(tmp_path: Path) -> None:
    node = Node(tmp_path, Shard(), ("n2",))
    node.receive("n2", [USERS_RECORD, 0, 5, ALICE])
    node.receive("n2", [USERS_RECORD, 0, 6, b"nonsense\n"])
    await run_loop()
    assert (list(node.access.users), node.access.open, node.sent) == ([b"default"], False, [])
    # Rules about commands of a later release are ignored, because they cannot allow or deny anything here.
    node.receive("n2", [USERS_RECORD, 0, 7, b"user bob on nopass resetchannels -@all +hget2 +get\n"])
    assert node.access.record.version == 7
    assert node.access.users[b"bob"].describe() == b"on nopass resetchannels -@all +get"
