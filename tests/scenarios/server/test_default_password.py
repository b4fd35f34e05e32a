"""The password of `default` belongs to the cluster."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest

from respkv.cluster.join import JoinRequest, sign_request
from respkv.cluster.map import NEWEST_VERSION
from respkv.cluster.topology import Node
from respkv.net.schema import PROTOCOL_REVISION
from respkv.server.auth import digest_file
from tests.sim.cluster import Sim
from tests.sim.faults.data_loss import wipe

SECRET = "0f4c9a7be2d85136c7a09b4e6d12f358"
OPEN = ["old", "new", "any"]
CLEAR = [b"CONFIG", b"SET", b"requirepass", b""]


@pytest.fixture(autouse=True)
def _cheap_digests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(digest_file, "_ITERATIONS", 1)


def restart(sim: Sim, name: str, **options: Any) -> None:
    sim[name].options |= options
    sim.restart(name)
    sim.run(3)


def accepted(sim: Sim) -> list[list[str]]:
    """Returns the passwords with which `default` can log in, for each running node."""
    return [[each for each in OPEN if sim.call(name, f"AUTH default {each}") == b"OK"] for name in sim.running]


def call_as(sim: Sim, name: str, password: str, command: str | list[bytes]) -> Any:
    with sim.connect(name) as wire:
        assert wire(f"AUTH default {password}") == b"OK"
        return wire(command)


@pytest.mark.parametrize(
    "options", [{"requirepass": "old"}, {"user": ("default on >old ~* +@all",)}], ids=["requirepass", "user"]
)
def test_a_member_that_has_lost_its_disk_and_its_password_requires_a_login(options: dict[str, Any]) -> None:
    with Sim(nodes=3, **options) as sim:
        sim.run(1)
        wipe(sim["c"])
        sim["c"].options |= {"requirepass": "", "user": ()}
        sim.start("c")
        sim.run_until(lambda: sim["c"].accepts_clients)
        assert isinstance(sim.call("c", "PING"), Exception)
        sim.run(3)
        assert str(sim.call("c", "GET k")).startswith("NOAUTH")
        assert accepted(sim) == [["old"]] * 3


@pytest.mark.parametrize("has_record", [False, True])
def test_a_rolling_restart_introduces_a_password_and_an_edit_then_changes_it_everywhere(has_record: bool) -> None:
    with Sim(nodes=3) as sim:
        restart(sim, "a", requirepass="old")
        if has_record:
            assert call_as(sim, "a", "old", "ACL SETUSER app") == b"OK"
        restart(sim, "b", requirepass="old")
        assert accepted(sim) == [["old"], ["old"], OPEN]
        restart(sim, "c", requirepass="old")
        restart(sim, "a", requirepass="")
        assert accepted(sim) == [["old"]] * 3
        restart(sim, "b", requirepass="new")
        assert accepted(sim) == [["new"]] * 3


def test_deleting_a_password_that_is_not_stored_closes_only_that_node() -> None:
    with Sim(nodes=3, user=("admin on >admin +@all",)) as sim:
        restart(sim, "a", requirepass="old")
        for _ in range(2):
            restart(sim, "a", requirepass="")
            assert sim.send("a", "AUTH admin admin", "ACL SETUSER app").replies(2) == [b"OK", b"OK"]
            assert accepted(sim) == [[], OPEN, OPEN]
        assert sim.events("requirepass_deleted")
        assert sim.call("b", "ACL SETUSER default nopass") == b"OK"
        assert accepted(sim) == [OPEN] * 3


def test_a_node_without_credentials_joins_only_once_the_password_is_stored() -> None:
    with Sim(nodes=2) as sim:
        config = sim["a"].config()
        restart(sim, "a", requirepass="old", cluster=replace(config.cluster, secret=SECRET))
        request = JoinRequest(
            node=Node("x", "x", 1, 2, 3),
            zone="",
            version=NEWEST_VERSION,
            election_timeout_ms=config.election_timeout_ms,
            nonce=b"",
            lacks_credentials=True,
            protocol=PROTOCOL_REVISION,
        )
        data = msgspec.msgpack.encode(request)
        reply = sim.call("a", [b"CLUSTER", b"JOIN", data, sign_request(SECRET, data)])
        assert "would admit clients without a password" in str(reply)
        restart(sim, "b", requirepass="old")
        sim.join()
        assert accepted(sim) == [["old"]] * 3


def test_storing_the_password_discards_no_configured_user() -> None:
    with Sim(nodes=3) as sim:
        restart(sim, "a", requirepass="old", user=("app on >app",))
        for name in "bc":
            restart(sim, name, requirepass="old")
        assert [sim.call(name, "AUTH app app") == b"OK" for name in "abc"] == [True, False, False]


def test_config_set_ends_the_old_password_on_all_nodes_for_good(tmp_path: Path) -> None:
    (file := tmp_path / "users.acl").write_text("user app\n")
    with Sim(nodes=3, requirepass="old", aclfile=file) as sim:
        sim.kill("c")
        sim.run(5)
        assert call_as(sim, "a", "old", "CONFIG SET requirepass new") == b"OK"
        assert accepted(sim) == [["new"]] * 2
        for name in "ca":
            restart(sim, name)
        assert call_as(sim, "b", "new", "ACL LOAD") == b"OK"
        assert accepted(sim) == [["new"]] * 3


@pytest.mark.parametrize("is_set_again", [False, True])
def test_config_set_removes_only_a_shown_password_and_only_until_a_restart(is_set_again: bool) -> None:
    with Sim(nodes=3, requirepass="old") as sim:
        assert call_as(sim, "a", "old", "CONFIG SET requirepass new") == b"OK"
        assert "ACL SETUSER default nopass" in str(call_as(sim, "b", "new", CLEAR))
        assert accepted(sim) == [["new"]] * 3
        assert call_as(sim, "a", "new", CLEAR) == b"OK"
        assert accepted(sim) == [OPEN] * 3
        if is_set_again:
            assert sim.call("b", "CONFIG SET requirepass new") == b"OK"
        sim.run(1)
        restart(sim, "a")
        assert accepted(sim) == [["new" if is_set_again else "old"]] * 3


def test_config_set_sets_nothing_unless_it_can_set_everything() -> None:
    with Sim(nodes=3) as sim:
        assert "CONFIG SET failed" in str(sim.call("a", "CONFIG SET requirepass new timeout never"))
        assert accepted(sim) == [OPEN] * 3
        sim.kill("bc")
        assert isinstance(sim.call("a", "CONFIG SET requirepass new timeout 7"), Exception)
        assert sim.call("a", "CONFIG GET timeout") == [b"timeout", b"0"]
