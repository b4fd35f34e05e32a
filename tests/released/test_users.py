"""Users across releases: what 0.9.0 stored unreadably is recovered, and the latest release reads what is stored now."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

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


@pytest.mark.campaign
def test_an_upgrade_stores_the_password_and_a_rollback_keeps_it(released: Program, tmp_path: Path) -> None:
    def accepted() -> list[list[str]]:
        return [[each for each in ("old", "new") if _logs_in(node.port, each)] for node in nodes.nodes]

    with running_cluster(tmp_path, nodes=2, shards=1, start=False, REQUIREPASS="old") as nodes:
        first, second = nodes.nodes
        released.run(first)
        CURRENT.run(second)
        nodes.start()
        wait_until(lambda: first.call("ACL", "SETUSER", "app"))  # this record omits `default`
        assert accepted() == [["old"], ["old"]]
        restart(nodes, first, CURRENT)
        wait_until(lambda: re.search(r"users_changed.*version\W+2", first.log()), "the password is stored")
        first.options["REQUIREPASS"] = second.options["REQUIREPASS"] = "new"
        for node in nodes.nodes:  # the release applies the first node's edit to the stored password
            restart(nodes, node, released)
            assert accepted() == [["new"], ["new"]]


def _logs_in(port: int, password: str) -> bool:
    with Wire(port) as wire:
        return bool(wire(f"AUTH default {password}") == b"OK")
