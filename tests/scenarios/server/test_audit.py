"""Each change of users, options and functions is logged once, by the client's node, and without secrets."""

from __future__ import annotations

from hashlib import sha1
from pathlib import Path
from typing import Any

import pytest

from tests.sim.cluster import Sim

LIBRARY = b"#!lua name=lib\nredis.register_function('f', function() return 'hunter2' end)"
SOURCE = f"sha1:{sha1(LIBRARY, usedforsecurity=False).hexdigest()}"
CHANGES: list[tuple[list[Any], list[str]]] = [
    (
        ["ACL", "SETUSER", "zoë", "on", ">hunter2", "#" + "a" * 64, "~é*"],
        ["zoë", "on", ">(redacted)", "#(redacted)", "~é*"],
    ),
    (["ACL", "DELUSER", "zoë"], ["zoë"]),
    (["CONFIG", "SET", "timeout", "77"], ["timeout", "77"]),
    (["FUNCTION", "LOAD", "REPLACE", LIBRARY], ["REPLACE", SOURCE]),
    (["function", "delete", "lib"], ["lib"]),
    (["FUNCTION", "FLUSH"], []),
]


@pytest.mark.parametrize("in_transaction", [False, True])
@pytest.mark.parametrize(("shards", "node"), [(1, "a"), (1, "c"), (3, "b")])
def test_changes_are_logged_with_their_user_and_address(shards: int, node: str, in_transaction: bool) -> None:
    with Sim(shards=shards) as sim:
        sim.call("a", "ACL SETUSER admin on >pw ~* &* +@all")
        client = sim.client(node, username="admin", password="pw")
        for command, arguments in CHANGES:
            before = len(sim.events("audit"))
            with client.pipeline(transaction=in_transaction) as pipeline:
                pipeline.client_info().set("k", 1).execute_command(*command).set("other", 1)
                address = pipeline.execute()[0]["addr"]
            [event] = sim.events("audit")[before:]
            assert event["command"] == "|".join(command[:2]).lower()
            assert (event["arguments"], event["user"], event["address"]) == (arguments, "admin", address)
        assert sim.events("audit", library="lib")
        assert "hunter2" not in repr(sim.events("audit"))


def test_secrets_stay_out_of_the_log_when_a_change_fails() -> None:
    with Sim(nodes=1) as sim:
        sim.call("a", "ACL SETUSER alice on hunter2")
        sim.call("a", ["FUNCTION", "LOAD", LIBRARY + b" hunter2", "REPLACE"])
        sim.call("a", ["FUNCTION", "RESTORE", LIBRARY])
        assert [event["error"] for event in sim.events("audit")] == ["ERR"] * 3
        sim.call("a", "CONFIG SET RequirePass hunter2")
        assert sim.events("audit")[-1]["arguments"] == ["RequirePass", "(redacted)"]
        assert "hunter2" not in repr(sim.events("audit"))


def test_a_failed_setuser_shows_the_name_only_if_the_user_exists_or_may_have_been_created() -> None:
    with Sim() as sim:
        sim.call("a", ["ACL", "SETUSER", "alice on >hunter2 ~* +@all"])
        sim.call("a", "ACL SETUSER hunter2 alice")
        sim.call("a", "ACL SETUSER default hunter2")
        sim.kill("bc")
        sim.call("a", "ACL SETUSER bob on >hunter2")
        shown = [(*event["arguments"], event["error"]) for event in sim.events("audit")]
        assert shown == [("(redacted)", "ERR"), ("(redacted)", "ERR"), ("default", "ERR"), ("bob", "TIMEOUT")]


def test_a_password_that_could_not_be_replicated_is_logged_with_its_error() -> None:
    with Sim() as sim:
        sim.call("a", "ACL SETUSER default -debug")
        sim.kill("bc")
        assert str(sim.call("a", "CONFIG SET requirepass hunter2")).startswith("TIMEOUT")
        [event] = sim.events("audit", command="config|set")
        assert (event["arguments"], event.get("error")) == (["requirepass", "(redacted)"], "TIMEOUT")


def test_loading_and_saving_the_acl_file_is_logged(tmp_path: Path) -> None:
    (file := tmp_path / "users.acl").write_text("user default on nopass ~* &* +@all\nuser bob on >hunter2\n")
    with Sim(nodes=1, aclfile=file) as sim:
        assert [sim.call("a", "ACL LOAD"), sim.call("a", "ACL SAVE")] == [b"OK", b"OK"]
        events = [(event["command"], sorted(event["arguments"])) for event in sim.events("audit")]
        assert events == [("acl|load", ["bob", "default"]), ("acl|save", [])]
