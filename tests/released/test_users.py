"""The users that 0.9.0 has stored unreadably are recovered, and the latest release reads them afterwards."""

from __future__ import annotations

from pathlib import Path

from tests.released.version import CURRENT, RELEASES, Program, restart
from tests.support.cluster import STABLE_LEADERS, running_cluster, wait_until
from tests.support.wire import Wire

RULES = ["~a:*\u00a0+get", "+select|0 1", "+get|3\nuser other on nopass ~* +@all", "+type|(", "(~a) +get)"]


def test_the_users_are_recovered_and_survive_a_rollback(released: Program, tmp_path: Path) -> None:
    founder = RELEASES["0.9.0"].program(tmp_path / "founder")
    with running_cluster(tmp_path / "data", nodes=2, shards=1, start=False, **STABLE_LEADERS) as nodes:
        upgraded, old = nodes.nodes
        founder.run(upgraded)
        founder.run(old)
        nodes.start()
        upgraded.call("ACL", "SETUSER", "former", "on", ">leaked")
        with Wire(upgraded.port) as wire:
            wire.send([b"ACL", b"SETUSER", b"app", b"on", b">app", *map(str.encode, RULES)])  # it is never confirmed
            wait_until(lambda: "users_not_understood" in old.log())
        nodes.stop()
        CURRENT.run(upgraded)
        released.run(old)
        nodes.start()
        wait_until(lambda: upgraded.call("ACL", "USERS") == [b"app", b"default", b"former"], "the users are recovered")
        wait_until(lambda: old.call("ACL", "USERS") == [b"app", b"default", b"former"], "the release has them")
        assert old.call("ACL", "DRYRUN", "app", "GET", "a)") == b"OK"

        upgraded.options["USER"] = "former on >fresh"
        restart(nodes, upgraded, CURRENT)
        wait_until(lambda: old.call("ACL", "GETUSER", "former") == upgraded.call("ACL", "GETUSER", "former"))
        restart(nodes, upgraded, released)
        for node in nodes.nodes:
            with Wire(node.port) as wire:
                assert [wire(f"AUTH {login}") == b"OK" for login in ("former leaked", "former fresh")] == [False, True]
