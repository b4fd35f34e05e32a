"""Runs the commands of docs/operations.md and docs/tutorial.md against real nodes, and checks their effects."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from respkv.admin.client import ClientError
from respkv.version import __version__
from tests.crash.test_replica_checksums import alter, replacing
from tests.released.version import Version
from tests.support.cluster import NodeProcess, wait_until
from tests.support.machines import SECRET, require, run_isolated
from tests.support.runbooks import NEW_SECRET, Site, sections, steps

FOUNDERS = "n1 n2 n3"
WAIT_FOR_STATUS = "until respkv status --url 10.0.0.1:6379; do sleep 1; done"
MORE_THAN_ANY_DISK = str(1 << 50)
KILL = "kill -9 $(cat service.pid)"
WIPE = "systemctl stop respkv; rm -r /var/lib/respkv/*"


def start_cluster(directory: Path, release: str = "") -> Site:
    """Starts the tutorial's cluster as services, and writes the test data."""
    site = Site(directory)
    site.follow("2. Configure")
    for name in FOUNDERS.split():
        site.run(name, f"pip install /usr/src/respkv-{release or __version__}; systemctl start respkv")
    site["n1"].write_keys()
    if not release:
        wait_until(lambda: site.status()["version"] == 2, "the new cluster has raised its version")
    return site


def corrupt_a_replica(site: Site) -> None:
    """Changes a value in the files of n3, in a way that no checksum of its own detects."""
    site.run("any", "until respkv verify --url 10.0.0.1:6379; do sleep 1; done")  # n3 has applied the writes
    site.run("n3", "systemctl stop respkv")
    stopped = NodeProcess(site["n3"].root / "var/lib/private", "n3", 6379, {})
    alter(stopped, lambda _: b"key:0", replacing(b"v", b"w"))
    site.run("n3", f"systemctl start respkv; {WAIT_FOR_STATUS}")


def tutorial(directory: Path) -> None:
    site = Site(directory)
    site.follow("2. Configure")
    site.follow("3. Start the nodes")
    site["n1"].write_keys()
    assert site.follow("4. Write and read").split() == ["OK", "hello"]
    output = site.follow("5. Kill the leader")
    assert output.startswith("hello\n1\n")
    assert output.endswith("ok\n1\n")
    site.follow("6. Take a backup")
    site.follow("7. Run the nodes as services")
    assert site.follow("8. Replace a machine").endswith("hello\n")
    site.expect(members="n1 n3 n4", voters="n1 n3 n4")


def grow_and_resize(directory: Path) -> None:
    site = Site(directory)
    site.run("n1", """echo "requirepass = '$PASSWORD'" > /etc/respkv/respkv.toml; systemctl start respkv""")
    site.run("n1", "until redis-cli SET single node; do sleep 1; done")

    def add_two_nodes() -> None:
        site["n1"].write_keys()
        site.follow("Add a node", on="n2")
        site.follow("Add a node", on="n3")

    site.follow("Grow one node to three", meanwhile=add_two_nodes)
    site.expect(members=FOUNDERS, voters=FOUNDERS)
    site.run("n1", WIPE)
    site.follow("Lost directories", on="n1")
    site.expect(members=FOUNDERS, voters=FOUNDERS)
    assert site["n1"].call("GET", "single") == b"node"

    five = "n1 n2 n3 n4 n5"
    site.follow("Add a node")
    site.follow("Add a node", on="n5")
    site.expect(members=five, voters=FOUNDERS)
    site.follow("Move a replica")
    site.expect(members=five, voters="n1 n2 n4")
    site.follow("Change the replica count", meanwhile=lambda: site.expect(members=five, voters=five))
    site.follow("Remove a node")
    status = site.status()
    assert (status["removed"], len(status["shards"][0]["voters"])) == (["n4"], 3)
    site["n5"].check_keys()


def cancel_replace_and_recover(directory: Path) -> None:
    site = start_cluster(directory)
    site.follow("Add a node")
    site["n4"].call("CONFIG", "SET", "disk-headroom-bytes", MORE_THAN_ANY_DISK)  # keeps the change waiting
    site.run("any", "respkv shard move 0 n3 n4 --no-wait --url 10.0.0.1:6379")
    assert "running `" in site.follow("Watch or cancel a change")
    site.expect(members="n1 n2 n3 n4", voters=FOUNDERS)
    site["n4"].call("CONFIG", "SET", "disk-headroom-bytes", "0")
    assert site.follow("A replica lags").split() == ["OK"] * 3

    site.run("n2", KILL)
    wait_until(lambda: "down since" in site.follow("A node is down"), "n2 is reported as down")
    site.follow("Replace a node")
    site.expect(members="n1 n3 n4", voters="n1 n3 n4")

    site.run("n3", KILL)
    site.run("n4", KILL)
    site.follow("Lost majority")
    site.follow("Add a node", on="n5")
    site.expect(members="n1 n5", voters="n1")


def repair(directory: Path) -> None:
    site = start_cluster(directory)
    site.run("n2", WIPE)
    site.follow("Lost directories")
    site.expect(members=FOUNDERS, voters=FOUNDERS)

    corrupt_a_replica(site)
    output = site.follow("Replicas differ")
    assert "n3 differs from the majority" in output
    assert "n1, n2, n3 match" in output.splitlines()[-1]

    site["n1"].call("CONFIG", "SET", "disk-headroom-bytes", MORE_THAN_ANY_DISK)
    wait_until(lambda: b"degraded:disk" in site["n1"].call("INFO", "respkv"), "n1 is degraded")
    site.follow("Full disk")
    site["n1"].check_keys()

    site.follow("Change an address", meanwhile=lambda: site["n3"].set_address(7))
    site.expect(members=FOUNDERS, voters=FOUNDERS)
    assert site.status()["nodes"][2]["host"] == "10.0.0.7"


def maintain(directory: Path) -> None:
    site = start_cluster(directory)
    site.follow("Rotate the secret")
    for name in FOUNDERS.split():
        settings = (site[name].root / "etc/respkv/respkv.toml").read_text()
        assert f'\nsecret = "{NEW_SECRET}"' in settings
        assert SECRET not in settings
    site.follow("Rolling restart")
    site.expect(members=FOUNDERS, voters=FOUNDERS)

    site.follow("Backup")
    site.follow("Copy a directory")
    assert (site["n3"].root / "backup/shard-0").is_dir()
    assert not (site["n3"].root / "backup").is_symlink()
    for script in (WIPE, "systemctl start respkv"):
        for name in FOUNDERS.split():
            site.run(name, script)
    site.run("any", WAIT_FOR_STATUS)
    assert site["n1"].call("DBSIZE") == 0
    site.follow("Restore")
    site.expect(members=FOUNDERS, voters=FOUNDERS)


def upgrade_from_0_2_and_roll_back(directory: Path) -> None:
    (directory / "src/respkv-c092177").rename(directory / "src/respkv-0.2.0")
    site = start_cluster(directory, "0.2.0")
    site.follow("From 0.2.0 or commit bf34db6")
    assert (
        site.run("n3", "redis-cli -h $HOST INFO server | grep respkv_version").strip()
        == f"respkv_version:{__version__}"
    )
    site.follow("Roll back to 0.2.0")
    assert site.run("n3", "redis-cli -h $HOST INFO server | grep respkv_version").strip() == "respkv_version:0.2.0"
    site["n1"].check_keys()


def upgrade_and_roll_back(directory: Path) -> None:
    site = start_cluster(directory, "bf34db6")
    site.follow("From 0.2.0 or commit bf34db6")
    assert site.status()["version"] == 1
    site.follow("Roll back to commit bf34db6")
    site["n1"].check_keys()
    with pytest.raises(ClientError, match="unknown subcommand"):
        site.status()


def upgrade_from_the_release(directory: Path) -> None:
    site = start_cluster(directory, "e0675e3")
    site.follow("From the 0.1.0 release")
    site.follow("Raise the cluster version")
    site.expect(members=FOUNDERS, voters=FOUNDERS)
    assert site.status()["version"] == 2


@pytest.mark.parametrize("scenario", [tutorial, grow_and_resize, cancel_replace_and_recover, repair, maintain])
def test_runbooks(scenario: Callable[[Path], None], tmp_path: Path) -> None:
    require("bash", "curl", "openssl", "redis-cli")
    run_isolated(scenario, tmp_path)


@pytest.mark.parametrize(
    ("scenario", "release"),
    [
        (upgrade_from_0_2_and_roll_back, "c092177"),
        (upgrade_and_roll_back, "bf34db6"),
        (upgrade_from_the_release, "e0675e3"),
    ],
)
def test_upgrade_runbooks(scenario: Callable[[Path], None], release: str, tmp_path: Path) -> None:
    require("bash", "openssl")
    Version(release).program(tmp_path / f"src/respkv-{release}")
    run_isolated(scenario, tmp_path)


def test_every_section_with_commands_is_in_a_scenario() -> None:
    source = "".join(file.read_text() for file in Path(__file__).parent.glob("test_*runbooks.py"))
    found = sections("operations.md") | sections("tutorial.md")
    del found["1. Install"]
    assert [title for title in found if f'site.follow("{title}"' not in source] == []
    assert all(steps(block) for blocks in found.values() for block in blocks)
