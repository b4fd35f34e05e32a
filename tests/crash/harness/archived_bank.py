"""A bank whose cluster is archived, and the checks that every restore adds up."""

from __future__ import annotations

import random
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from respkv.admin.backup.opening import open_destination
from respkv.admin.transfer import files
from respkv.keyspace import rdb
from tests.crash.harness.bank import Bank, Data, Teller
from tests.support.archiving import ArchiverProcess, now_us, periods, restored, wait_restorable
from tests.support.cluster import ROOT, START_S, TestCluster, environment, wait_until

RESTORES = 20
MARGIN_US = 2_000_000


class TimedTeller(Teller):
    """Records when each of its numbered transfers was sent, and when it was acknowledged."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.sent_us: dict[bytes, int] = {}
        self.acknowledged_us: dict[bytes, int] = {}

    def write(self, write_id: bytes, *commands: Sequence[Any]) -> bool:
        self.sent_us[write_id] = now_us()
        if is_applied := super().write(write_id, *commands):
            self.acknowledged_us[write_id] = now_us()
        return is_applied


def read_file(file: Path) -> Data:
    keys = list(files.read(file.read_bytes()))
    assert len({key.name for key in keys}) == len(keys)
    return {key.name: rdb.load(key.payload, 1 << 30).content for key in keys}


class ArchivedBank(ExitStack):
    """A bank with an archiver process that writes to `url`. `variables` give access to that destination."""

    def __init__(self, cluster: TestCluster, url: str, *flags: str, variables: Mapping[str, str] = {}) -> None:
        super().__init__()
        self.cluster, self.url, self.variables = cluster, url, variables
        self.bank = Bank(cluster, seed := random.randrange(1 << 32))
        self.random = random.Random(seed)
        self.destination = open_destination(url, creates=True)
        self.archiver = ArchiverProcess(url, cluster.directory / "archiver.log", *flags, variables=variables)
        self.shown: dict[int, Data] = {}  # the newest restorable state before each kill of the archiver, by time
        print(f"seed {seed}")

    def open(self, tellers: int) -> None:
        self.callback(self.stop_tellers)
        self.bank.open({TimedTeller: tellers})
        self.enter_context(self.archiver).start(self.cluster.nodes[0])
        wait_restorable(self.destination, self.archiver.check_running)

    def stop_tellers(self) -> None:
        for teller in self.bank.actors:
            teller.stop()
        for teller in self.bank.actors:
            teller.join()

    def wait_for_transfers(self, count: int = 20) -> None:
        goal = len(self.bank.successes) + count
        wait_until(lambda: self.bank.raise_faults() or len(self.bank.successes) >= goal, "transfers succeed")

    def kill_node(self, down_s: float) -> None:
        victim = self.cluster[self.random.choice(list(wait_until(self.cluster.leaders).values()))]
        victim.kill()
        time.sleep(self.random.uniform(0, down_s))
        victim.start()
        wait_until(victim.answers, f"{victim.name} answers")
        self.wait_for_transfers()

    def kill_archiver(self, down_s: float) -> None:
        (period,) = wait_until(lambda: periods(self.destination))
        self.archiver.check_running()
        self.archiver.kill()
        self.shown[period.until_us] = restored(self.destination, period)
        time.sleep(self.random.uniform(0, down_s))
        self.archiver.start(self.random.choice(self.cluster.running))
        self.wait_for_transfers()

    def change(self, *words: str, down_s: float) -> None:
        """Runs CLUSTER CHANGE `words` to its end, and kills the archiver and a node in the meantime."""
        # The nodes keep a removed shard's log only for an archiver that has reported within the last minute.
        wait_restorable(self.destination, self.archiver.check_running)
        wait_until(lambda: self.cluster.nodes[0].call("CLUSTER", "CHANGE", *words), "the change has begun")
        time.sleep(self.random.uniform(0, down_s / 2))
        for kill in self.random.sample((self.kill_archiver, self.kill_node), 2):
            kill(down_s)
        self.cluster.refresh_shards()
        self.wait_for_transfers()

    def try_respkv(self, *words: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [sys.executable, "-m", "respkv", *words],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=START_S,
            cwd=ROOT,
            env=environment({}) | dict(self.variables),
        )

    def respkv(self, *words: str) -> str:
        done = self.try_respkv(*words)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def restore_with_command(self, time_us: int) -> Data:
        file = self.cluster.directory / f"{time_us}.rdb"
        self.respkv("restore", self.url, "--at", f"{time_us // 10**6}.{time_us % 10**6:06}", "--to", str(file))
        return read_file(file)

    def verify(self, *, uses_command: bool) -> None:
        self.stop_tellers()
        self.bank.verify()
        found = wait_restorable(self.destination, self.archiver.check_running)
        self.archiver.kill()
        assert len(found) == 1, self.archiver.log()
        assert "backup_gap" not in self.archiver.log()
        (period,) = periods(self.destination)
        for time_us, data in self.shown.items():
            assert restored(self.destination, period, time_us) == data
        self.bank.check(restored(self.destination, period), self.bank.acknowledged())
        for _ in range(RESTORES):
            time_us = self.random.randint(period.from_us, period.until_us)
            data = self.restore_with_command(time_us) if uses_command else restored(self.destination, period, time_us)
            self.check(data, time_us)
        print(f"{len(self.bank.successes)} transfers in {(period.until_us - period.from_us) / 1e6:.0f} s")

    def check(self, data: Data, time_us: int) -> None:
        required = {}
        for teller in self.bank.actors:
            required[teller] = [each for each, at in teller.acknowledged_us.copy().items() if at <= time_us - MARGIN_US]
            late = [each for each in data.get(teller.key, ()) if teller.sent_us[each] >= time_us + MARGIN_US]
            assert not late, f"the restore to {time_us} has later transfers"
        self.bank.check(data, required)
