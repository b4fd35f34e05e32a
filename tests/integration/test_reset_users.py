"""Changing passwords and regaining access on running nodes."""

from __future__ import annotations

from pathlib import Path

import pytest

from respkv.cli import main
from tests.support.cluster import wait_until
from tests.support.running import respkv, stable_cluster
from tests.support.wire import Wire

pytestmark = pytest.mark.slow


def accepts(port: int, login: str) -> bool:
    with Wire(port) as wire:
        return wire(f"AUTH {login}") == b"OK"


def test_one_node_restores_access_to_a_running_cluster(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with stable_cluster(tmp_path, shards=1) as cluster:
        first, *others = cluster.running
        with Wire(first.port) as wire:
            for command in ("SET k v", "ACL SETUSER app on >a ~* +get", "ACL SETUSER default off"):
                assert wire(command) == b"OK"
        first.stop()
        assert main(["reset-users", str(first.directory)]) == 2
        assert main(["reset-users", str(first.directory.parent)]) == 2
        assert "but it contains nodes" in capsys.readouterr().err
        first.options["REQUIREPASS"] = "rescue"
        first.start()
        wait_until(lambda: "configured_users_applied" in first.log())
        for _ in range(2):
            assert main(["reset-users", str(first.directory)]) == 0
            assert "reset users: default\n" in capsys.readouterr().out
        assert not (first.directory / "reset-users").exists()
        for node in others:  # which have no password in their configuration
            wait_until(lambda port=node.port: accepts(port, "rescue"))
            with Wire(node.port) as wire:
                assert str(wire("GET k")).startswith("NOAUTH")
                assert (wire("AUTH app a"), wire("GET k")) == (b"OK", b"v")


def test_config_get_shows_requirepass_only_while_it_is_valid(tmp_path: Path) -> None:
    with respkv(tmp_path) as port, Wire(port) as wire:
        assert wire("CONFIG SET requirepass rotated") == wire("ACL SETUSER default resetpass >leaked") == b"OK"
        assert wire("CONFIG GET requirepass") == [b"requirepass", b""]

        assert wire("CONFIG SET requirepass rotated") == wire("ACL SETUSER other") == b"OK"
        assert (accepts(port, "leaked"), accepts(port, "rotated")) == (False, True)
        assert wire("CONFIG GET requirepass") == [b"requirepass", b"rotated"]

        # A tool that writes back what CONFIG GET has shown must not remove the password.
        assert wire("ACL SETUSER default resetpass >third") == b"OK"
        assert "ACL SETUSER default nopass" in str(wire([b"CONFIG", b"SET", b"requirepass", b""]))
        assert (accepts(port, "default other"), accepts(port, "third")) == (False, True)
