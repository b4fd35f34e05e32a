"""Tests access control: authentication, ACL rules, protected mode and renamed commands."""

from __future__ import annotations

from pathlib import Path

import pytest

from respkv.config import load
from tests.sim.cluster import Sim
from tests.support.wire import Wire


@pytest.fixture
def admin(sim: Sim) -> Wire:
    return sim.connect("a")


def log_of(admin: Wire) -> list[dict[str, object]]:
    entries = admin("ACL LOG")
    assert isinstance(entries, list)
    return [{name.decode(): value for name, value in zip(entry[::2], entry[1::2], strict=True)} for entry in entries]


def test_acl_finds_the_keys_of_migrate_after_its_options(admin: Wire) -> None:
    admin("ACL SETUSER mover reset on >pw ~mine +migrate")
    migrate = [b"ACL", b"DRYRUN", b"mover", b"MIGRATE", b"host", b"1"]
    for words, may in (
        ([b"mine", b"0", b"9"], True), ([b"other", b"0", b"9"], False),
        ([b"", b"0", b"9", b"AUTH", b"KEYS", b"KEYS", b"mine"], True),
        ([b"", b"0", b"9", b"AUTH2", b"KEYS", b"KEYS", b"KEYS", b"mine", b"other"], False),
    ):  # fmt: skip
        assert (admin([*migrate, *words]) == b"OK") == may, words


def test_denied_commands_are_rejected_and_recorded_in_the_acl_log(sim: Sim, admin: Wire) -> None:
    admin("ACL LOG RESET")
    admin("ACL SETUSER alice reset on >pw ~mine:* %R~shared:* +@all -flushall -config|set")
    with sim.connect("a") as alice:
        assert alice("AUTH alice pw") == b"OK"
        assert alice("ACL WHOAMI") == b"alice"
        assert alice("SET mine:1 v") == b"OK"
        assert alice("GET mine:1") == b"v"
        assert alice("GET shared:1") is None
        keys = "NOPERM this user has no permissions to access one of the keys used as arguments"
        for refused in ("SET shared:1 v", "GET other", "MGET mine:1 other", "COPY shared:1 other", "DEL other"):
            assert str(alice(refused)) == keys, refused
        for name in ("FLUSHALL", "CONFIG SET timeout 0"):
            words = "|".join(name.lower().split()[:2]) if "CONFIG" in name else name.lower()
            assert str(alice(name)) == f"NOPERM this user has no permissions to run the '{words}' command"
        assert isinstance(alice("CONFIG GET timeout"), list)
        # A denied command is also caught in a pipeline of allowed commands.
        alice.send("GET mine:1", "GET other", "GET mine:1")
        assert alice.rest_of_line() + alice.rest_of_line() == b"$1\r\nv\r\n"
        assert alice.rest_of_line().startswith(b"-NOPERM")
        assert alice.rest_of_line() + alice.rest_of_line() == b"$1\r\nv\r\n"
    found = [(e["reason"], e["context"], e["object"], e["username"], e["count"]) for e in log_of(admin)]
    assert (b"key", b"toplevel", b"other", b"alice", 5) in found
    assert (b"command", b"toplevel", b"flushall", b"alice", 1) in found
    assert (b"command", b"toplevel", b"config|set", b"alice", 1) in found
    newest = log_of(admin)[0]
    assert b"cmd=get" in newest["client-info"]
    assert b"user=alice" in newest["client-info"]


def test_acl_changes_apply_immediately_to_connected_clients(sim: Sim, admin: Wire) -> None:
    admin("ACL SETUSER bob reset on nopass ~* +@all")
    with sim.connect("a") as bob:
        assert bob("AUTH bob whatever") == b"OK"
        assert bob("SET k v") == b"OK"
        admin("ACL SETUSER bob resetkeys")
        assert str(bob("GET k")).startswith("NOPERM")
        admin("ACL SETUSER bob off")  # as in Redis: new logins fail, existing sessions continue
        assert bob("PING") == b"PONG"
        assert str(bob("AUTH bob whatever")).startswith("WRONGPASS")
        assert admin("ACL DELUSER bob nobody") == 1
        assert bob.rest() == b""


def test_a_user_that_deletes_itself_gets_the_reply_before_the_disconnect(sim: Sim, admin: Wire) -> None:
    admin("ACL SETUSER carol reset on nopass +acl")
    with sim.connect("a") as carol:
        carol("AUTH carol x")
        carol.send("ACL DELUSER carol", "PING")
        assert carol.rest() == b":1\r\n"


def test_commands_pipelined_after_an_acl_change_see_it(sim: Sim) -> None:
    with sim.connect("a") as wire:
        wire.send("ACL SETUSER dave on >pw +acl|whoami", "AUTH dave pw", "ACL WHOAMI", "ACL LIST")
        assert [wire.rest_of_line() for _ in range(4)] == [b"+OK\r\n", b"+OK\r\n", b"$4\r\n", b"dave\r\n"]
        assert wire.rest_of_line() == b"-NOPERM this user has no permissions to run the 'acl|list' command\r\n"


def test_an_invalid_acl_rule_changes_nothing(admin: Wire) -> None:
    admin("ACL SETUSER erin reset on >pw")
    before = admin("ACL LIST")
    reply = admin("ACL SETUSER erin off +@all nonsense")
    assert str(reply) == "ERR Error in ACL SETUSER modifier 'nonsense': Syntax error"
    assert admin("ACL LIST") == before


def test_clients_are_listed_and_killed_by_user(sim: Sim, admin: Wire) -> None:
    admin("ACL SETUSER frank reset on nopass +@all")
    with sim.connect("a") as frank, sim.connect("a") as other:
        frank("AUTH frank x")
        listed = admin("CLIENT LIST")
        assert isinstance(listed, bytes)
        assert listed.count(b" user=frank ") == 1
        assert admin("CLIENT KILL USER frank") == 1
        assert frank.rest() == b""
        assert other("PING") == b"PONG"
    assert str(admin("CLIENT KILL USER ghost")) == "ERR No such user 'ghost'"


def test_disabling_the_default_user_requires_authentication(sim: Sim, admin: Wire) -> None:
    admin("ACL SETUSER grace reset on >pw +@all ~*")
    with sim.connect("a") as grace, sim.connect("a") as stays:
        grace("AUTH grace pw")
        assert grace("ACL SETUSER default off") == b"OK"
        with sim.connect("a") as new:
            assert str(new("PING")) == "NOAUTH Authentication required."
            assert str(new("GET k")) == "NOAUTH Authentication required."
            assert str(new("HELLO 3")).startswith("NOAUTH HELLO must be called")
            reply = new("HELLO 3 AUTH grace pw")
            assert isinstance(reply, (dict, list))
            assert new("PING") == b"PONG"
        assert stays("PING") == b"PONG"  # as in Redis, an authenticated client stays authenticated
        with sim.connect("a") as waits:
            assert str(waits("PING")) == "NOAUTH Authentication required."
            grace("ACL SETUSER default on")
            assert waits("PING") == b"PONG"


def test_failed_logins_are_recorded_in_the_acl_log(sim: Sim, admin: Wire) -> None:
    admin("ACL LOG RESET")
    with sim.connect("a") as unauthenticated:
        for command in ("AUTH heidi x", "AUTH heidi y", "HELLO 3 AUTH heidi z"):
            reply = str(unauthenticated(command))
            assert reply == "WRONGPASS invalid username-password pair or user is disabled."
    found = [(e["reason"], e["object"], e["username"], e["count"]) for e in log_of(admin)]
    assert found == [(b"auth", b"HELLO", b"heidi", 1), (b"auth", b"AUTH", b"heidi", 2)]
    admin("CONFIG SET acllog-max-len 1")
    with sim.connect("a") as unauthenticated:
        unauthenticated("AUTH ivan x")
    assert [entry["username"] for entry in log_of(admin)] == [b"ivan"]


def test_acl_checks_a_transaction_at_queue_time_and_at_exec(sim: Sim, admin: Wire) -> None:
    admin("ACL SETUSER judy reset on nopass ~{mine}:* +multi +exec +incr +get +set +ping +acl|setuser")
    with sim.connect("a") as judy:
        judy("AUTH judy x")
        judy("MULTI")
        assert judy("SET {mine}:1 1") == b"QUEUED"
        assert str(judy("DEL {mine}:1")).startswith("NOPERM this user has no permissions to run the 'del' command")
        assert str(judy("EXEC")) == "EXECABORT Transaction discarded because of previous errors."
        judy("MULTI")
        assert judy("INCR {mine}:2") == b"QUEUED"
        assert judy("SET {mine}:3 3") == b"QUEUED"
        assert judy("PING") == b"QUEUED"
        admin("ACL SETUSER judy -incr -ping")
        refused, done, also = judy("EXEC")
        assert (
            str(refused)
            == str(also)
            == (
                "NOPERM ACLs rules changed between the moment the transaction was accumulated and the EXEC call. This "
                "command is no longer allowed for the following reason: no permission to execute the command or "
                "subcommand"
            )
        )
        assert done == b"OK"
        judy("MULTI")
        assert judy("ACL SETUSER judy -get") == judy("GET {mine}:3") == judy("SET {mine}:3 4") == b"QUEUED"
        judy.send("EXEC", "GET {mine}:3", "SET {mine}:3 5")
        assert [judy.rest_of_line() for _ in range(2)] == [b"*3\r\n", b"+OK\r\n"]
        assert [judy.rest_of_line() for _ in range(3)] == [b"$1\r\n", b"3\r\n", b"+OK\r\n"]
        assert judy.rest_of_line().startswith(b"-NOPERM")
        assert judy.rest_of_line() == b"+OK\r\n"
    found = {(e["context"], e["reason"], e["object"]) for e in log_of(admin)}
    assert found >= {(b"multi", b"command", b"del"), (b"multi", b"command", b"incr"), (b"toplevel", b"command", b"get")}


def test_requirepass_sets_the_password_of_the_default_user(sim: Sim, admin: Wire) -> None:
    assert admin("CONFIG SET requirepass first") == b"OK"
    with sim.connect("a") as new:
        assert str(new("PING")).startswith("NOAUTH")
        assert new("AUTH first") == b"OK"
        assert new("AUTH default first") == b"OK"
    admin([b"CONFIG", b"SET", b"requirepass", b"with\0nul"])
    with sim.connect("a") as new:
        assert new([b"AUTH", b"with\0nul"]) == b"OK"
    admin([b"CONFIG", b"SET", b"requirepass", b""])
    with sim.connect("a") as new:
        assert new("PING") == b"PONG"
        assert str(new("AUTH x")).startswith("ERR AUTH <password> called without any password")


def test_users_survive_a_restart_and_an_acl_file_is_loaded_and_saved(tmp_path: Path) -> None:
    file = tmp_path / "users.acl"
    file.write_text("user default on nopass ~* &* +@all\nuser alice on >pw +@read ~a*\n")
    with Sim(nodes=1, aclfile=file) as sim, sim.connect("a") as wire:
        assert wire("ACL USERS") == [b"alice", b"default"]
        assert wire("ACL SETUSER bob on nopass") == b"OK"
        assert wire("ACL SAVE") == b"OK"
        assert b"user bob on nopass resetchannels -@all\n" in file.read_bytes()
        file.write_bytes(file.read_bytes().replace(b"user bob", b"user carol"))
        with sim.connect("a") as alice:
            alice("AUTH alice pw")
            assert wire("ACL LOAD") == b"OK"
            assert alice.rest() == b""  # as in Redis
        assert wire("ACL USERS") == [b"alice", b"carol", b"default"]
        file.write_bytes(file.read_bytes() + b"user alice on\nnonsense\n")
        refusal = str(wire("ACL LOAD"))
        assert "Duplicate user 'alice' found on line 4." in refusal
        assert f"{file}:5 should start with user keyword followed by the username." in refusal
        assert refusal.endswith("no change to the previously active ACL rules was performed")
        assert wire("ACL USERS") == [b"alice", b"carol", b"default"]
        file.write_text("user default on nopass ~* &* +@all\n")
        sim.restart("a")
        sim.wait_caught_up()
        assert sim.call("a", "ACL USERS") == [b"default"]


def test_users_can_be_defined_in_the_config_file(tmp_path: Path) -> None:
    config = tmp_path / "respkv.toml"
    config.write_text('user = ["alice on >pw +ping", "default on nopass ~* &* +@all -flushall"]\n')
    with Sim(nodes=1, user=load(config, {}).user) as sim, sim.connect("a") as wire:
        assert str(wire("FLUSHALL")).startswith("NOPERM")
        assert wire("AUTH alice pw") == b"OK"


def test_protected_mode_rejects_remote_clients_until_a_password_is_set() -> None:
    with Sim(nodes=1, bind="0.0.0.0") as sim, sim.connect("a") as local:

        def unauthenticated_reply() -> bytes:
            remote = sim.socket("a", host="192.0.2.1")
            remote.sendall(b"PING\r\n")
            return remote.recv(4096)

        assert unauthenticated_reply().startswith(
            b"-DENIED Redis is running in protected mode because protected mode is"
        )
        assert local("CONFIG SET protected-mode no") == b"OK"
        assert unauthenticated_reply() == b"+PONG\r\n"
        assert local("CONFIG SET protected-mode yes requirepass pw") == b"OK"
        assert unauthenticated_reply() == b"-NOAUTH Authentication required.\r\n"


def assert_command_info_matches_redis(wire: Wire) -> None:
    """Asserts that COMMAND looks up new names, reports original names and omits disabled commands, as Redis does."""
    reply = wire("COMMAND INFO read GET admin-config|get config|get flushall ping")
    assert isinstance(reply, list)
    assert [entry and entry[0] for entry in reply] == [b"get", None, b"config|get", None, None, b"ping"]
    docs = wire("COMMAND DOCS Read get flushall")
    assert isinstance(docs, list)
    assert docs[::2] == [b"get"]
    listed = wire("COMMAND LIST")
    assert isinstance(listed, list)
    assert b"flushall" not in listed
    assert {b"get", b"config", b"config|get", b"ping", b"flushdb"} <= set(listed)
    every = wire("COMMAND")
    assert isinstance(every, list)
    names = {entry[0] for entry in every}
    assert wire("COMMAND COUNT") == len(every) == len(names)
    assert names == {name for name in listed if b"|" not in name}
    assert wire("COMMAND GETKEYS read k") == [b"k"]
    assert str(wire("COMMAND GETKEYS get k")) == "ERR Invalid command specified"
    assert wire("ACL DRYRUN default read k") == b"OK"
    assert str(wire("ACL DRYRUN default get k")) == "ERR Command 'get' not found"


def test_commands_can_be_renamed_or_disabled(tmp_path: Path) -> None:
    config = tmp_path / "respkv.toml"
    config.write_text('rename-command = ["FLUSHALL \\"\\"", "config admin-config", "GET read", "ping ping"]\n')
    with Sim(nodes=1, rename_command=load(config, {}).rename_command) as sim, sim.connect("a") as wire:
        wire("SET k v")
        assert str(wire("FLUSHALL")).startswith("ERR unknown command 'FLUSHALL'")
        assert str(wire("CONFIG GET port")).startswith("ERR unknown command 'CONFIG'")
        assert wire("Admin-Config GET port") == [b"port", b"%d" % sim["a"].config().port]
        assert str(wire("GET k")).startswith("ERR unknown command 'GET'")
        assert wire("read k") == b"v"
        assert wire("PING") == b"PONG"
        assert_command_info_matches_redis(wire)
        wire("ACL SETUSER alice on nopass ~* -@all +get")
        wire("AUTH alice x")
        assert wire("READ k") == b"v"
        assert str(wire("SET k w")).startswith("NOPERM")


def test_renamed_commands_show_neither_passwords_nor_new_names() -> None:
    renames = tuple(f"{name} hidden-{name}" for name in ("config", "acl", "auth", "hello", "migrate"))
    with Sim(nodes=1, slowlog_slower_than_us=0, rename_command=renames) as sim:
        wire, monitor = sim.connect("a"), sim.connect("a")
        monitor("MONITOR")
        for command in (
            "config SET requirepass hunter2", "acl SETUSER al on >hunter2", "auth hunter2",
            "hello 2 AUTH default hunter2", "migrate 127.0.0.1 1 k 0 1 AUTH hunter2",
        ):  # fmt: skip
            wire(f"hidden-{command}")
        wire("ECHO end")
        shown = repr(wire("SLOWLOG GET -1"))
        assert "[b'config', b'SET', b'requirepass', b'(redacted)']" in shown
        while "ECHO" not in (line := repr(monitor.reply())):
            shown += line
    assert "hunter2" not in shown
    assert "hidden" not in shown


def test_config_set_changes_the_password_of_a_configured_default_user() -> None:
    with Sim(nodes=1, user=("default on nopass ~* +@all -flushall",)) as sim, sim.connect("a") as wire:
        assert wire("CONFIG SET requirepass new") == b"OK"
        assert tuple(sim.call("a", f"AUTH {login}") == b"OK" for login in ("default other", "new")) == (False, True)
        assert str(wire("FLUSHALL")).startswith("NOPERM")
