"""A start applies what was edited in the configured users since the previous one, and nothing else."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from hashlib import sha256
from pathlib import Path
from typing import Any

import pytest

from respkv.config import ConfigError
from respkv.server.auth import digest_file
from tests.sim.cluster import Sim

ADMIN = "admin on >admin ~* &* +@all"
OLD = (ADMIN, "app on >old ~* +get", "leaver on >secret")
NEW = (ADMIN, "app on >new ~* +get")


@pytest.fixture(autouse=True)
def _cheap_digests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(digest_file, "_ITERATIONS", 1)


def admin(sim: Sim, name: str, command: str) -> Any:
    with sim.connect(name) as wire:
        assert wire("AUTH admin admin") == b"OK"
        return wire(command)


@contextmanager
def with_record(nodes: int = 3, **options: Any) -> Iterator[Sim]:
    with Sim(nodes=nodes, **options) as sim:
        assert admin(sim, "a", "ACL SETUSER monitor on >monitor") == b"OK"
        sim.run(1)
        yield sim


def restart(sim: Sim, name: str, **options: Any) -> None:
    sim[name].options |= options
    sim.restart(name)
    sim.run(3)


def valid(sim: Sim, name: str, *logins: str) -> list[str]:
    logins = logins or ("app old", "app new", "app newer", "leaver secret")
    return [login for login in logins if sim.call(name, f"AUTH {login}") == b"OK"]


@pytest.mark.parametrize("replicas", [3, 1])
def test_one_start_applies_an_edit_to_all_nodes_and_an_outdated_node_does_not_undo_it(replicas: int) -> None:
    with with_record(user=OLD, replicas=replicas) as sim:
        restart(sim, "b", user=NEW)
        restart(sim, "c")
        for name in "abc":
            assert valid(sim, name) == ["app new"]
            assert valid(sim, name, "monitor monitor")
        restart(sim, "b", user=OLD)
        assert valid(sim, "a") == ["app old", "leaver secret"]


def test_the_same_edit_on_another_node_does_not_undo_later_commands() -> None:
    with with_record(user=OLD) as sim:
        restart(sim, "a", user=NEW)
        assert admin(sim, "c", "ACL SETUSER app <new >newer") == admin(sim, "c", "ACL SETUSER leaver on >secret")
        restart(sim, "b", user=NEW)
        assert valid(sim, "b") == valid(sim, "a") == ["app newer", "leaver secret"]


def test_edited_permissions_do_not_bring_back_revoked_credentials() -> None:
    with with_record(1, user=OLD) as sim:
        assert (admin(sim, "a", "ACL SETUSER app <old >new"), admin(sim, "a", "ACL DELUSER leaver")) == (b"OK", 1)
        restart(sim, "a", user=(ADMIN, "app on >old ~* +set", "leaver on >secret +get"))
        assert valid(sim, "a") == ["app new"]
        assert admin(sim, "a", "ACL DRYRUN app SET k v") == b"OK" != admin(sim, "a", "ACL DRYRUN app GET k")


def test_a_node_enforces_its_edit_before_it_can_commit_it_and_across_a_crash() -> None:
    with with_record(user=OLD) as sim:
        sim.kill("bc")
        for options in ({"user": NEW}, {}):
            sim["a"].options |= options
            sim.restart("a")
            assert valid(sim, "a") in ([], ["app new"])
            sim.run(10)
            assert valid(sim, "a") == ["app new"]
        sim.start("bc")
        sim.run_until(lambda: valid(sim, "b") == valid(sim, "c") == ["app new"])


def test_an_edit_that_is_reverted_after_a_crash_at_its_commit_is_undone() -> None:
    with with_record(user=OLD) as sim:
        sim["b"].options["user"] = NEW
        sim.restart("b")
        sim.run_until(lambda: b"leaver" not in sim["a"].server.access.users)
        restart(sim, "b", user=OLD)
        assert valid(sim, "a") == ["app old", "leaver secret"]


def test_a_first_start_changes_no_user_and_reports_the_difference() -> None:
    with with_record(user=OLD) as sim:
        restart(sim, "a", user=NEW)
        joined = sim.join(user=OLD)
        sim.run(3)
        assert valid(sim, joined) == valid(sim, "a") == ["app new"]
        assert [(each["on"], each["users"]) for each in sim.events("credentials_overridden")] == [
            (joined, "app,leaver")
        ]
        assert b"overridden_credentials:user\r\n" in admin(sim, joined, "INFO respkv")
        assert b"overridden_credentials:\r\n" in admin(sim, "b", "INFO respkv")


def test_a_difference_is_reported_after_each_restart_until_the_configuration_is_edited() -> None:
    with with_record(user=OLD) as sim:
        restart(sim, "a", user=NEW)
        joined = sim.join(user=OLD)
        sim.run(3)
        restart(sim, joined, user=OLD)
        assert b"overridden_credentials:user\r\n" in admin(sim, joined, "INFO respkv")
        restart(sim, joined, user=NEW)
        assert b"overridden_credentials:\r\n" in admin(sim, joined, "INFO respkv")
        assert valid(sim, joined) == ["app new"]


def test_edits_create_no_record_while_default_is_open() -> None:
    with Sim(nodes=1, user=OLD) as sim:
        restart(sim, "a", user=NEW)
        assert valid(sim, "a") == ["app new"]
        assert sim["a"].server.access.record.version == 0


def test_the_digest_file_reveals_no_password() -> None:
    with Sim(nodes=1, requirepass="third") as sim:
        stored = (sim["a"].disk.root / digest_file.NAME).read_bytes()
        assert b"third" not in stored
        assert sha256(b"third").hexdigest().encode() not in stored


@pytest.mark.parametrize("is_upgrade", [False, True])
def test_adding_requirepass_closes_a_stored_default_and_removing_it_does_not_open_it(is_upgrade: bool) -> None:
    with Sim(nodes=3) as sim:
        assert sim.call("a", "ACL SETUSER default -flushall") == b"OK"
        if is_upgrade:
            sim.act("b", lambda: sim["b"].disk.unlink(sim["b"].disk.root / digest_file.NAME))
        for password in ("secret", ""):
            restart(sim, "b", requirepass=password)
            assert all(str(sim.call(name, "GET k")).startswith("NOAUTH") for name in "abc")
        with sim.connect("a") as wire:
            assert wire("AUTH secret") == b"OK"
            assert str(wire("FLUSHALL")).startswith("NOPERM")


def test_requirepass_replaces_the_password_unless_it_was_added_for_a_rotation() -> None:
    with with_record(1, user=(ADMIN,), requirepass="first") as sim:
        assert admin(sim, "a", "ACL SETUSER default >second") == b"OK"
        restart(sim, "a", requirepass="second")
        assert valid(sim, "a", "first", "second") == ["first", "second"]
        restart(sim, "a", requirepass="third")
        assert valid(sim, "a", "first", "second", "third") == ["third"]


def test_requirepass_applies_to_a_default_that_acl_save_has_written(tmp_path: Path) -> None:
    (file := tmp_path / "users.acl").write_text(f"user {ADMIN}\n")
    with Sim(nodes=1, aclfile=file) as sim:
        assert sim.call("a", "ACL SAVE") == b"OK"
        for password in ("first", "second", "second"):
            restart(sim, "a", requirepass=password)
            assert valid(sim, "a", "default first", "default second") == [f"default {password}"]
            if password == "first":
                assert admin(sim, "a", "ACL SAVE") == b"OK"


def test_deleting_the_line_of_default_revokes_its_password_without_opening_the_node() -> None:
    with with_record(1, user=(ADMIN, "default on >old ~* +@all")) as sim:
        restart(sim, "a", user=(ADMIN,))
        assert not valid(sim, "a", "old")
        assert str(sim.call("a", "GET k")).startswith("NOAUTH")


def test_what_acl_load_and_save_have_handled_is_not_applied_again(tmp_path: Path) -> None:
    def write(users: tuple[str, ...]) -> None:
        file.write_text("".join(f"user {user}\n" for user in users))

    file = tmp_path / "users.acl"
    write(OLD)
    with with_record(aclfile=file) as sim:
        write(NEW)
        assert admin(sim, "a", "ACL LOAD") == admin(sim, "a", "ACL SETUSER app <new >newer") == b"OK"
        for name in "ba":
            restart(sim, name)
            assert valid(sim, name) == ["app newer"]
        assert admin(sim, "a", "ACL SAVE") == admin(sim, "a", "ACL SETUSER app <newer >old") == b"OK"
        restart(sim, "a")
        assert valid(sim, "a") == ["app old"]
        write(NEW)  # the record's comment about the first edit must not hide this one
        restart(sim, "a")
        assert valid(sim, "c") == ["app new"]


def test_an_edit_that_acl_load_could_not_commit_is_not_forgotten(tmp_path: Path) -> None:
    (file := tmp_path / "users.acl").write_text(f"user {ADMIN}\nuser leaver on >secret\n")
    with Sim(nodes=3, aclfile=file) as sim:
        sim.run(1)
        sim.kill("bc")
        sim.run(5)
        file.write_text(f"user {ADMIN}\n")
        assert isinstance(admin(sim, "a", "ACL LOAD"), Exception)
        sim.start("bc")
        sim.run(10)
        assert valid(sim, "a") == []


def test_a_password_that_config_rewrite_has_saved_is_not_an_edit(tmp_path: Path) -> None:
    (file := tmp_path / "respkv.toml").touch()
    with with_record(1, user=(ADMIN,), file=file) as sim:
        for command in ("CONFIG SET requirepass old", "CONFIG REWRITE", "ACL SETUSER default <old >new"):
            assert admin(sim, "a", command) == b"OK"
        restart(sim, "a", requirepass="old")
        assert valid(sim, "a", "old", "new") == ["new"]


@pytest.mark.parametrize("is_running", [True, False])
def test_what_another_node_has_saved_to_a_shared_acl_file_is_not_an_edit(is_running: bool, tmp_path: Path) -> None:
    (file := tmp_path / "users.acl").write_text(f"user {ADMIN}\nuser app on >old\n")
    with Sim(nodes=3, aclfile=file) as sim:
        sim.run(1)
        if not is_running:
            sim.kill("b")
            sim.run(5)
        for command in ("ACL SAVE", "ACL SETUSER default >closed", "ACL SETUSER app -@all +get"):
            assert admin(sim, "a", command) == b"OK"
        restart(sim, "b")
        assert str(sim.call("a", "GET k")).startswith("NOAUTH")
        for command in ("ACL SETUSER leaver on >secret", "ACL SAVE", "ACL SETUSER leaver off"):
            assert admin(sim, "a", command) == b"OK"
        file.write_text(file.read_text().replace(sha256(b"old").hexdigest(), sha256(b"new").hexdigest()))
        restart(sim, "b")
        assert valid(sim, "a") == valid(sim, "b") == ["app new"]


def test_config_rewrite_does_not_make_an_edit_of_what_another_node_has_saved(tmp_path: Path) -> None:
    (aclfile := tmp_path / "users.acl").write_text(f"user {ADMIN}\n")
    (file := tmp_path / "respkv.toml").touch()
    with with_record(aclfile=aclfile, file=file) as sim:
        assert admin(sim, "a", "ACL SAVE") == b"OK"
        for command in ("ACL SETUSER monitor off", "CONFIG SET requirepass new", "CONFIG REWRITE"):
            assert admin(sim, "b", command) == b"OK"
        restart(sim, "b", requirepass="new")
        assert valid(sim, "b", "monitor monitor", "default other", "new") == ["new"]


def test_an_edit_back_to_a_saved_value_applies(tmp_path: Path) -> None:
    (file := tmp_path / "users.acl").write_text("".join(f"user {user}\n" for user in OLD))
    with with_record(1, aclfile=file) as sim:
        assert admin(sim, "a", "ACL SAVE") == b"OK"
        for users, logins in (NEW, ["app new"]), (OLD, ["app old", "leaver secret"]):
            file.write_text("".join(f"user {user}\n" for user in users))
            restart(sim, "a")
            assert valid(sim, "a") == logins


@pytest.mark.parametrize("option", ["aclfile", "user_file"])
def test_a_start_without_the_file_of_users_is_refused_until_the_digest_file_is_deleted(
    option: str, tmp_path: Path
) -> None:
    (file := tmp_path / "users").write_text("".join(f"user {user}\n" for user in OLD))
    with with_record(**{option: file}, user=() if option == "aclfile" else OLD) as sim:
        for users in (), NEW:
            with pytest.raises(ConfigError, match=r"Set it again.* delete .*configured-users"):
                restart(sim, "b", **{option: None}, user=users)
        sim["b"].disk.unlink(sim["b"].disk.root / digest_file.NAME)
        restart(sim, "b", user=())
        assert valid(sim, "a") == valid(sim, "b") == ["app old", "leaver secret"]


def test_users_move_from_the_acl_file_to_lines_and_the_last_line_of_either_can_be_deleted(tmp_path: Path) -> None:
    (file := tmp_path / "users.acl").write_text(f"user {ADMIN}\n")
    for steps in ({"aclfile": None, "user": (ADMIN,)}, {"user": ()}), ({}, {"aclfile": None}):
        with with_record(1, aclfile=file) as sim:
            if not steps[0]:
                file.write_text("")
            restart(sim, "a", **steps[0])
            assert bool(valid(sim, "a", "admin admin")) == bool(steps[0])
            restart(sim, "a", **steps[1])
            assert valid(sim, "a", "admin admin", "monitor monitor") == ["monitor monitor"]


@pytest.mark.parametrize("users", [(ADMIN,), (ADMIN, "app on >old ~* +get")], ids=["missing", "outdated"])
def test_a_first_change_does_not_discard_the_users_of_other_nodes(users: tuple[str, ...]) -> None:
    with Sim(nodes=3, user=NEW) as sim:
        restart(sim, "c", user=users)
        assert "discard these of node a: app." in str(admin(sim, "c", "ACL SETUSER bob"))
        assert valid(sim, "a") == ["app new"]
        restart(sim, "c", user=(ADMIN, "app ~* on +get >new"))
        assert admin(sim, "c", "ACL DELUSER app") == 1
        assert valid(sim, "a") == []


def test_a_first_change_that_waits_for_the_other_nodes_is_compared_with_them() -> None:
    with Sim(nodes=3, user=NEW) as sim:
        restart(sim, "c", user=())
        sim.isolate("c", notice=True)
        replies: list[Any] = []
        shared = sim["c"].server.shared_users
        sim.act("c", lambda: shared.change(lambda users: (users.with_rules(b"bob", [], False), None), replies.append))
        sim.run(0.1)
        sim.heal()
        sim.run_until(lambda: bool(replies))
        assert "discard" in str(replies[0])


def test_a_first_change_waits_for_the_users_of_a_slow_node() -> None:
    with Sim(nodes=3, user=NEW) as sim:
        slow = sim.hold(sources="b", targets="c")
        restart(sim, "c")
        client = sim.send("c", "AUTH admin admin", "ACL SETUSER bob")
        sim.run(0.2)
        slow.release()
        assert client.replies(2) == [b"OK", b"OK"]


def test_a_node_that_is_down_or_lacks_users_does_not_block_the_first_change() -> None:
    with Sim(nodes=3, user=NEW) as sim:
        restart(sim, "c", user=())
        sim.kill("b")
        sim.run(5)
        assert admin(sim, "a", "ACL SETUSER bob") == b"OK"
        assert valid(sim, "c") == ["app new"]


def test_a_first_change_does_not_discard_the_users_of_a_node_that_is_down() -> None:
    with Sim(nodes=3, user=NEW) as sim:
        restart(sim, "b", user=OLD)
        sim.kill("b")
        sim.run(5)
        assert "discard these of node b: app, leaver." in str(admin(sim, "a", "ACL SETUSER bob"))
        restart(sim, "a")
        assert "those of node b are unknown" in str(admin(sim, "a", "ACL SETUSER bob"))
        restart(sim, "b")
        assert valid(sim, "b") == ["app old", "leaver secret"]
        restart(sim, "b", user=NEW)
        assert admin(sim, "a", "ACL SETUSER bob") == b"OK"
