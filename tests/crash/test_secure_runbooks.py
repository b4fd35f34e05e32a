"""Takes one cluster with host names, mutual TLS and ACL users through every runbook, with only the `respkv` command."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from respkv.admin.client import ClientError, parse_info
from tests.crash.harness.runbook_steps import (
    FOUNDERS,
    KILL,
    MORE_THAN_ANY_DISK,
    WAIT_FOR_FLUSH,
    WAIT_FOR_STATUS,
    WIPE,
    corrupt_a_replica,
    followed_in,
)
from tests.released.version import LATEST
from tests.support.cluster import wait_until
from tests.support.machines import SCENARIO_S, require, run_isolated
from tests.support.runbooks import executed_sections, sections
from tests.support.secure_site import SecureSite

# A cluster is upgraded only once. A plain scenario follows this other way.
FROM_EARLIER_RELEASES = {"From 0.9.0 or earlier"}
# This runbook needs the tutorial's CA. `replace_and_regain_access` follows it on that cluster, with TLS and users.
WITH_TUTORIAL_CA = {"Add a node with TLS"}
# These need a second server, outside the cluster. The plain scenarios follow them.
WITH_A_SECOND_SERVER = {
    "Restore a key from an export",
    "Set up a standby",
    "Resynchronize a standby",
    "Fail over",
    "Move back to Redis",
}
# The first connects as "Undo a FLUSHALL" does, and the second does not connect.
REDUNDANT = {"Undo one write", "Update the units"}
LEFT_OUT = FROM_EARLIER_RELEASES | WITH_TUTORIAL_CA | WITH_A_SECOND_SERVER | REDUNDANT
# The scenario does the work of about four plain ones. Each of its commands has its own deadline.
TIMEOUT_S = 4 * SCENARIO_S


def configure(site: SecureSite, name: str, pair: str) -> None:
    site[name].call("CONFIG", "SET", *pair.split())


def found_and_upgrade(site: SecureSite) -> None:
    site.configure_founders()
    for name in FOUNDERS.split():
        site.run(name, "pip install /usr/src/respkv-0.10.0; systemctl start respkv")
    site.members = FOUNDERS.split()
    site["n1"].write_keys()
    site.follow("Check the nodes")
    site.follow("Upgrade the nodes")
    site.follow("Roll back")
    site.follow("Upgrade the nodes")


def change_credentials(site: SecureSite) -> None:
    def encrypted_links() -> list[str]:
        replies = [site[name].call("INFO", "respkv") for name in site.members]
        return [parse_info(reply.decode())["peers_tls"] for reply in replies if isinstance(reply, bytes)]

    @contextmanager
    def from_plaintext_to_tls() -> Iterator[None]:
        for mode, name in itertools.product(("optional", "no"), site.members):
            configure(site, name, f"tls-cluster {mode}")
        wait_until(lambda: encrypted_links() == ["0"] * 3, "no link uses TLS")
        yield
        wait_until(lambda: encrypted_links() == ["2"] * 3, "all links use TLS")

    with from_plaintext_to_tls():
        site.follow("Enable TLS between running nodes")
    with from_plaintext_to_tls():
        site.follow("Enable TLS by rolling restarts")
    site.replace_authority()
    site.follow("Rotate the secret")

    site["n2"].call("ACL", "SETUSER", "admin", "off")
    with pytest.raises(ClientError, match="WRONGPASS"):
        site["n1"].call("PING")
    site.follow("Regain access")
    site.follow("Set a new administrator password")
    site.follow("Rolling restart")
    site.follow("Log in with a node's certificate")
    site.expect(members=FOUNDERS, voters=FOUNDERS)


def repair(site: SecureSite) -> None:
    site.run("n2", WIPE)
    site.follow("Lost directories")
    site.expect(members=FOUNDERS, voters=FOUNDERS)
    corrupt_a_replica(site)
    assert "n3 differs from the majority" in site.follow("Replicas differ")
    configure(site, "n1", f"disk-headroom-bytes {MORE_THAN_ANY_DISK}")
    site.follow("Full disk")
    site.follow("A replica lags")
    site.follow("Switch the storage engine")
    assert "n1, n2, n3 match" in site.run("any", "respkv verify --url 10.0.0.1:6379")
    site.follow("Copy a directory")


def resize(site: SecureSite) -> None:
    five = "n1 n2 n3 n4 n5"
    site.follow("Add a node", members="n1 n2 n3 n4")
    site.follow("Add a node", on="n5", members=five)
    configure(site, "n4", f"disk-headroom-bytes {MORE_THAN_ANY_DISK}")  # keeps the change waiting
    site.run("any", "respkv shard move 0 n3 n4 --no-wait --url 10.0.0.1:6379")
    assert "running `" in site.follow("Watch or cancel a change")
    configure(site, "n4", "disk-headroom-bytes 0")
    site.follow("Move a replica")
    site.expect(members=five, voters="n1 n2 n4")
    site.follow("Change the replica count", meanwhile=lambda: site.expect(members=five, voters=five))
    site.follow("Remove a node", members="n1 n2 n3 n5")

    def move_n3() -> None:
        site["n3"].set_address(7)
        site.issue(site["n3"])

    site.follow("Change an address", meanwhile=move_n3)
    assert site.status()["nodes"][2]["host"] == site["n3"].host


def replace_and_recover(site: SecureSite) -> None:
    site.run("n2", KILL)
    wait_until(lambda: "down since" in site.follow("A node is down", members="n1 n3 n5"), "n2 is reported as down")
    site.follow("Add a node", on="n6", members="n1 n3 n5 n6")
    site.follow("Replace a node", renamed={"n4": "n6"})

    assert "n1" in site.status()["shards"][0]["voters"]
    with site.application.paused():  # a recovery keeps only the writes that have reached the survivor
        site.run("any", "respkv verify --url 10.0.0.1:6379")
        for name in ("n3", "n5", "n6"):
            site.run(name, KILL)
        site.members = ["n1"]
    site.follow("Lost majority")
    site.expect(members="n1", voters="n1")


def restore_and_grow(site: SecureSite, backed_up: int) -> None:
    """Restores the backup, which has the first `backed_up` writes of the application, to a new single node."""
    with site.application.paused():
        site.members = []
        del site.application.acknowledged[backed_up:]
    site.run("n1", WIPE)
    site.run("n1", f"cat > /etc/respkv/respkv.toml <<END\nbind = '$HOST'\n{site.settings}END\nsystemctl start respkv")
    site.run("any", WAIT_FOR_STATUS)
    assert site["n1"].call("DBSIZE") == 0
    site.follow("Restore an export", members="n1")

    def add_two_nodes() -> None:
        site["n3"].set_address(3)
        site.issue(site["n3"])
        for name in ("n2", "n3"):
            site.run(name, "rm -r /var/lib/respkv/*")
            site.follow("Add a node", on=name)

    site.follow("Grow one node to three", meanwhile=add_two_nodes, members=FOUNDERS)
    site.expect(members=FOUNDERS, voters=FOUNDERS)


def undo_a_flushall(site: SecureSite) -> None:
    """The archiver has been running through the repairs and the membership changes."""
    with site.application.paused():
        site["n1"].call("FLUSHALL")
        site.run("any", WAIT_FOR_FLUSH)
        site.run("any", sections("backup.md")["Undo a FLUSHALL"][0])
    site.follow("Undo a FLUSHALL")  # a second time changes nothing
    assert "gaps:" not in site.follow("Check the archive")


def every_runbook(directory: Path) -> None:
    site = SecureSite(directory)
    found_and_upgrade(site)
    change_credentials(site)
    site.follow("Continuous backup")
    repair(site)
    resize(site)
    undo_a_flushall(site)
    backed_up = len(site.application.acknowledged)
    site.follow("Add or remove shards", meanwhile=lambda: site.follow("Export"))
    replace_and_recover(site)
    restore_and_grow(site, backed_up)
    assert set(executed_sections()) - site.followed == LEFT_OUT


def test_every_runbook_is_in_the_secure_scenario() -> None:
    """Reports a missing runbook without the namespaces and the minutes that the scenario needs."""
    followed = followed_in("crash/test_secure_runbooks.py", "support/secure_site.py")
    assert set(executed_sections()) - followed == LEFT_OUT


@pytest.mark.campaign
@pytest.mark.timeout(TIMEOUT_S + 100)
def test_a_cluster_with_tls_and_users_goes_through_every_runbook(tmp_path: Path) -> None:
    require("bash", "openssl")
    pytest.importorskip("rocksdict")
    LATEST.program(tmp_path / "src/respkv-0.10.0")
    run_isolated(every_runbook, tmp_path, TIMEOUT_S)
