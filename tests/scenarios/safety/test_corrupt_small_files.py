"""No small file strands a node's data, and `respkv check` fails for a directory that cannot start."""

import pytest
from msgspec.structs import replace

from respkv.cli import check
from respkv.fileio import checkedfile
from respkv.node import small_files
from respkv.node.identity import manifest, stamps
from tests.sim.cluster import Sim
from tests.sim.mutations import finds
from tests.support.damage import Damage, read_errors

STORED_TWICE = ("journal/map", "journal/manifest", "journal/identity")
REBUILT = ("shards", "users", "shard-0/owner")


def restart_with_damaged_files(kind):
    with read_errors(), Sim(nodes=1) as sim:
        sim.call("a", "SET key value")
        sim.call("a", "ACL SETUSER reader")
        sim.operate("ADD-SHARD 1")
        sim.run(1)
        root = sim["a"].disk.root
        sim.kill("a")
        for name in STORED_TWICE + REBUILT:
            sim["a"].disk.damage(root / name, kind, 10)
        reported = STORED_TWICE if kind is Damage.DELETED else STORED_TWICE + REBUILT
        assert {each.file for each in small_files.check(root)} == {root / name for name in reported}
        assert check.run(root) == 1
        assert manifest.read(root) is not None
        sim.start("a")
        sim.run(2)
        assert sim.call("a", "GET key") == b"value"
        assert b"reader" in sim.call("a", "ACL USERS")
        sim.kill("a")
        assert all((root / name).exists() for name in STORED_TWICE + REBUILT)
        assert check.run(root) == 0


@finds("second_copy_not_written", "small_files_not_repaired")
def test_a_single_node_starts_with_a_flipped_bit_in_each_small_file():
    restart_with_damaged_files(Damage.BIT)


@pytest.mark.slow
@pytest.mark.parametrize("kind", list(Damage)[1:])
def test_the_same_holds_for_any_damage(kind):
    restart_with_damaged_files(kind)


@finds("small_files_not_repaired")
def test_a_running_node_restores_its_files_at_the_verify_interval():
    with Sim(nodes=1, verify_interval_s=1) as sim:
        disk = sim["a"].disk
        for name in STORED_TWICE:
            disk.damage(disk.root / name, Damage.ZEROED)
        sim.run(2)
        assert not small_files.check(disk.root)


def test_check_reports_what_a_start_would_refuse(capsys):
    with Sim(nodes=1) as sim:
        sim.kill("a")
        disk, root = sim["a"].disk, sim["a"].disk.root
        intact, stored = disk.image(), manifest.read(root)
        obstacles = {
            "journal/map is missing": lambda: manifest.write(root, replace(stored, epoch=2), disk),
            "rebuilt without it": lambda: manifest.write(root, replace(stored, fenced=True), disk),
            "of another cluster": lambda: checkedfile.write(root / "shard-0/owner", stamps.Stamp("x", "a", 0), disk),
            "recovery is corrupt": (root / "journal/recovery").touch,
            "/forked": (root / "forked").touch,
            "/refounded": (root / "refounded").touch,
        }
        for message, add in obstacles.items():
            add()
            assert check.run(root) == 1
            assert message in capsys.readouterr().out
            disk.install(intact)
        assert check.run(root) == 0
