"""A destination fails a tenth of its requests, the nodes' files are corrupted, and a copy's archiver interferes.

Every restore that exits with 0 must be exact.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from respkv.admin.backup.times import parse_time_us
from tests.crash.harness.archived_bank import ArchivedBank, read_file
from tests.crash.harness.directories import flip, save
from tests.released.version import single
from tests.support.archiving import ArchiverProcess, now_us, periods
from tests.support.cluster import running_cluster, wait_until
from tests.support.s3_mock import S3Mock

ROUNDS = 4
RESTORES = 12
COPY_KEY = b"only in the copy"


def corrupt_a_leader(trial: ArchivedBank) -> None:
    """Flips a bit among the newest records of a shard's leader, and waits for that shard's repair."""
    shard, name = trial.random.choice(list(wait_until(trial.cluster.leaders).items()))
    folder = trial.cluster[name].directory / f"shard-{shard}"

    def flip_one() -> bool:
        files = [*folder.glob("*.data"), *folder.glob("*/*.sst")]
        files = [file for file in files if file.is_file() and file.stat().st_size > 1000]
        if not files:
            return False
        file = max(files, key=lambda file: file.stat().st_mtime)
        size = len(file.read_bytes().rstrip(b"\0"))
        flip(file, trial.random.randrange(max(100, size - 5000), size))
        return True

    wait_until(flip_one, "a file is corrupted")


def wait_archived(trial: ArchivedBank, *, with_base: bool = False) -> None:
    """Waits until the cluster's timeline reaches the present, and `with_base` has a base copy from after it."""
    time_us = now_us()

    def is_archived() -> bool:
        trial.archiver.check_running()
        own = [period for period in periods(trial.destination) if period.timeline == 1]
        return bool(own) and (own[-1].bases[-1].contents.from_us if with_base else own[-1].until_us) > time_us

    wait_until(is_archived, "the present is archived", timeout_s=120)


def restore_and_check(trial: ArchivedBank, *flags: str) -> bool:
    """Returns whether `respkv restore` has succeeded. If so, it must have written the state at the time it printed."""
    file = trial.cluster.directory / "restored.rdb"
    done = trial.try_respkv("restore", trial.url, "--to", str(file), "--replace", *flags)
    if done.returncode == 0:
        data = read_file(file)
        assert COPY_KEY not in data, done.stdout
        trial.check(data, parse_time_us(re.search(r"as of (.*? UTC)", done.stdout)[1], now_us()))
    else:
        assert "--timeline" in done.stderr, done.stderr
    return done.returncode == 0


@pytest.mark.campaign
@pytest.mark.parametrize("engine", ["bitcask", "rocksdb"])
def test_every_successful_restore_is_exact(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, engine: str) -> None:
    with S3Mock() as store, running_cluster(tmp_path / "data", shards=2, ENGINE=engine) as cluster:
        for name, value in store.variables.items():
            monkeypatch.setenv(name, value)
        url, flags = store.url("archive"), ("--interval", "200ms", "--base-every", "4s")
        forgetful = "--interval", "200ms", "--retention", "1s", "--shorten-now"
        with ArchivedBank(cluster, url, *flags, variables=store.variables) as trial:
            store.fail_randomly(0.1, seed=trial.random.getrandbits(32))
            trial.open(tellers=4)
            first_us = periods(trial.destination)[0].from_us
            assert cluster["n3"].stop() == 0
            save(cluster["n3"].directory, tmp_path / "copy")
            cluster["n3"].start()
            with (
                single(tmp_path / "copy", ENGINE=engine) as copy,
                ArchiverProcess(url, tmp_path / "copy.log", *forgetful, variables=store.variables) as intruder,
            ):
                wait_until(lambda: copy.call("SET", COPY_KEY, "x"), "the copy serves")
                for number in range(ROUNDS):
                    trial.wait_for_transfers()
                    corrupt_a_leader(trial)
                    wait_archived(trial, with_base=True)
                    if number == ROUNDS // 2:  # the copy's archiver gets its chance
                        trial.archiver.kill()
                        intruder.kill()
                        intruder.start(copy)
                        wait_until(lambda: "backup_expired" in intruder.log(), "it deletes base copies", timeout_s=120)
                        assert not restore_and_check(trial)
                        trial.archiver.start(cluster["n1"])
                    elif number == 0:
                        intruder.start(copy)
                    wait_archived(trial)
                    restore_and_check(trial)
            trial.stop_tellers()
            trial.bank.verify()
            wait_archived(trial)
            (period,) = [period for period in periods(trial.destination) if period.timeline == 1]
            assert period.from_us == first_us
            assert restore_and_check(trial, "--timeline", "1")
            trial.bank.check(read_file(cluster.directory / "restored.rdb"), trial.bank.acknowledged())
            for _ in range(RESTORES):
                at = f"{trial.random.randint(period.from_us, period.until_us) / 1e6:.6f}"
                assert restore_and_check(trial, "--timeline", "1", "--at", at)
            trial.respkv("backup", "verify", url)
            assert any("replica_damaged" in node.log() for node in cluster.nodes)
            print(f"{len(store.faults)} of {len(store.requests)} requests failed")
