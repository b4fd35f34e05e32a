"""The journal on a real Btrfs, where overwriting a file usually needs free space."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.unit.raft.journals import opened, states, sync

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(os.getuid() != 0 or not shutil.which("mkfs.btrfs"), reason="needs root and mkfs.btrfs"),
]


@contextmanager
def btrfs(directory: Path, data_profile: str) -> Iterator[Path]:
    """Mounts a small file system in the namespace of another process, so that the mount ends with it."""
    image, mount_point = directory / "image", directory / "mounted"
    mount_point.mkdir()
    image.touch()
    os.truncate(image, 256 << 20)
    subprocess.run(["mkfs.btrfs", "--quiet", "--data", data_profile, image], check=True, capture_output=True)
    command = ["unshare", "--mount", "sh", "-c", 'mount -o loop "$0" "$1" && echo mounted && cat', image, mount_point]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        if not holder.stdout.readline():
            pytest.skip("Btrfs cannot be mounted here")
        yield Path(f"/proc/{holder.pid}/root{mount_point}")


def fill_up(path: Path) -> None:
    for size_bytes in (1 << 20, 4096, 4096):  # a sync releases reserved space
        subprocess.run(["sync", "--file-system", path], check=True)
        with suppress(OSError), (path / "ballast").open("ab", buffering=0) as file:
            while True:
                file.write(bytes(size_bytes))


def test_a_journal_opens_and_stores_entries_on_a_full_btrfs(tmp_path: Path) -> None:
    with btrfs(tmp_path, "single") as path:
        journal = opened(path / "journal", segment_bytes=1 << 20)
        journal.logs[0].add(bytes(100_000), 2, 1)
        sync(journal)
        journal.close()
        fill_up(path)
        journal = opened(path / "journal", segment_bytes=1 << 20)
        journal.logs[0].add(bytes(100_000), 3, 1)
        journal.flush_and_wait()
        before = states(journal)
        journal.close()
        journal = opened(path / "journal", segment_bytes=1 << 20)
        assert states(journal) == before
        journal.close()


def test_a_journal_keeps_the_checksums_by_which_btrfs_repairs_redundant_data(tmp_path: Path) -> None:
    with btrfs(tmp_path, "dup") as path:
        opened(path / "journal").close()
        listing = subprocess.run(["lsattr", path / "journal"], check=True, capture_output=True, text=True).stdout
        assert listing
        assert not [line for line in listing.splitlines() if "C" in line.split()[0]]
