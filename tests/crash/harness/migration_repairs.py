"""Combines slot migrations with snapshots, repairs, exports, a rebalance and two storage engines, under load.

A migration is held (`Breakpoints.hold`) while the target has staged keys, and again while the source has keys to drop.
In both states, replicas of both shards are refilled by snapshot and then made leaders, so that the migration continues
from the state that the snapshot carried.
"""

from __future__ import annotations

import shutil
from collections import Counter
from pathlib import Path
from typing import Any

from respkv.admin.transfer import files
from respkv.keyspace import rdb
from tests.crash.harness.growth import status
from tests.crash.harness.scaling import LARGE_KEY, LARGE_VALUE, SMALL_KEYS, ScalingTrial
from tests.support.cluster import NodeProcess, wait_until

FILLER_KEYS = [b"filler:%d" % number for number in range(120)]
FILLER_BYTES = 20_000
CORRUPT_EVERY_BYTES = 4096
DATA_SUFFIXES = (".data", ".sst", ".blob")
INCOMPLETE = 3  # the exit status of `respkv verify` if it has skipped a replica


class RepairTrial(ScalingTrial):
    """A `ScalingTrial` with three nodes and two shards, in which the node named `rocksdb` uses that engine."""

    bug_in_log = ScalingTrial.bug_in_log.replace("|replica_damaged", "|replicas_differ")

    def __init__(self, directory: Path, *, rocksdb: str, **options: Any) -> None:
        super().__init__(directory, shards=2, JOURNAL_KEEP_BYTES="0", **options)
        self._rocksdb = rocksdb
        self._filler: dict[bytes, bytes] = {}
        for node in self.cluster.nodes:
            self._choose_engine(node)

    def _choose_engine(self, node: NodeProcess) -> None:
        node.options["ENGINE"] = "rocksdb" if node.name == self._rocksdb else "bitcask"

    def add_node(self) -> NodeProcess:
        node = super().add_node()
        self._choose_engine(node)
        return node

    def record_event(self, text: str) -> None:
        super().record_event(text)
        print(self.event_log[-1], flush=True)

    def wait_for_step(self, text: str) -> None:
        """Waits until the running change reports that it waits for `text`."""
        self.record_event(f"waiting for: {text}")
        wait_until(lambda: text in status(self.cluster.running[0])["change"]["waiting_for"], text)

    # -- faults

    def kill_follower(self, shards: tuple[int, int]) -> tuple[NodeProcess, dict[int, int]]:
        """Kills a node that leads neither shard. Returns it, and an upper bound of its last log index in each."""
        leaders = [self.cluster.leader(shard) for shard in shards]
        victim = self.random.choice([node for node in self.cluster.nodes if node not in leaders])
        self.cycles += 1
        self.record_event(f"kill {victim.name}, a follower of shards {shards}")
        victim.kill()
        return victim, {shard: int(self.cluster.leader(shard).shards()[shard]["last"]) for shard in shards}

    def restart_after_trim(self, victim: NodeProcess, last_indexes: dict[int, int]) -> None:
        """Writes until the other nodes have trimmed the entries that `victim` lacks, and then restarts it."""

        def is_trimmed() -> bool:
            self._write_filler()
            return all(
                int(replicas[shard]["last"]) - int(replicas[shard]["log_entries"]) > index + 1
                for replicas in map(NodeProcess.shards, self.cluster.running)
                for shard, index in last_indexes.items()
            )

        wait_until(is_trimmed, "the logs are trimmed")
        logged = len(victim.log())
        victim.start()
        self._wait_refilled(victim, logged, *last_indexes)

    def _write_filler(self) -> None:
        self._filler = {}  # unknown, if the write fails
        values = {key: self.random.randbytes(FILLER_BYTES) for key in FILLER_KEYS}
        with self.cluster.running[0].client() as client:
            pipeline = client.pipeline(transaction=False)
            for key, value in values.items():
                pipeline.set(key, value)
            pipeline.execute()
        self._filler = values

    def lose_replicas(self, emptied: int, corrupted: int) -> NodeProcess:
        """On a random node, deletes the directory of one shard and corrupts that of another. Waits for the repair."""
        victim = self.random.choice(self.cluster.nodes)
        self.cycles += 1
        self.record_event(f"{victim.name} loses shard {emptied}, and its shard {corrupted} is corrupted")
        assert victim.stop() == 0
        logged = len(victim.log())
        shutil.rmtree(victim.directory / f"shard-{emptied}")
        _corrupt(victim.directory / f"shard-{corrupted}")
        victim.start()
        self.cluster.wait_ready()
        self.compare_replicas()  # this reads every record, and so finds any corruption that startup has not
        self._wait_refilled(victim, logged, emptied, corrupted)
        return victim

    def _wait_refilled(self, node: NodeProcess, logged: int, *shards: int) -> None:
        """Waits until `node` has installed a snapshot of each shard since its log had `logged` characters."""

        def has_snapshots() -> bool:
            lines = [line.split() for line in node.log()[logged:].splitlines() if "snapshot_installed" in line]
            return all(any(f"shard={shard}" in words for words in lines) for shard in shards)

        wait_until(has_snapshots, f"{node.name} has installed snapshots of shards {shards}")
        wait_until(self._replicas_match_map, "every replica votes")

    def make_leader(self, node: NodeProcess, shards: tuple[int, int]) -> None:
        """Transfers the leadership of each shard to `node`, from which it may later return to the preferred node."""
        self.record_event(f"{node.name} takes over shards {shards}")
        for shard in shards:

            def leads(shard: int = shard) -> bool:
                leader = self.cluster.leader(shard)
                if leader is not node:
                    leader.call("FAILOVER", "TO", node.host, str(node.port))
                return leader is node

            wait_until(leads, f"{node.name} leads shard {shard}")

    # -- checks

    def compare_replicas(self) -> None:
        """Runs `respkv verify` until it has compared all replicas. Their checksums include the hidden keys."""

        def is_complete() -> bool:
            done = self.cluster.operate("verify")
            assert done.returncode in (0, INCOMPLETE), done.stdout + done.stderr
            return done.returncode == 0

        self.record_event("respkv verify")
        wait_until(is_complete, "all replicas are compared")

    def check_export(self) -> None:
        """Runs `respkv export`. The file must have each key once, and every write that was acknowledged before."""
        self.record_event("respkv export")
        path, acknowledged = self.cluster.directory / "export.rdb", self.bank.acknowledged()
        done = self.random.choice(self.cluster.running).operate("export", str(path))
        assert (done.returncode, "warning" in done.stderr) == (0, False), done.stderr
        keys = [item for item in files.read(path.read_bytes()) if isinstance(item, files.Key)]
        path.unlink()
        counts = Counter((key.position.database, key.name) for key in keys)
        assert not (repeated := [key for key, count in counts.items() if count > 1]), f"exported twice: {repeated[:5]}"
        assert {(0, name.encode()) for name in self._datatype_keys()} <= counts.keys()
        data = {key.name: rdb.load(key.payload, 1 << 30).content for key in keys if key.position.database == 0}
        expected = dict(zip(SMALL_KEYS, SMALL_KEYS, strict=True)) | {LARGE_KEY: LARGE_VALUE} | self._filler
        assert not (wrong := [key for key, value in expected.items() if data.get(key) != value]), f"lost: {wrong[:5]}"
        self.bank.check(data, acknowledged)

    def _datatype_keys(self) -> list[str]:
        return [name.removeprefix("0:") for name in self._datatypes if name.startswith("0:")]

    def verify(self) -> str:
        self.check_export()
        self.compare_replicas()
        return super().verify()


def _corrupt(directory: Path) -> None:
    """Flips bits throughout the data files, of either engine."""
    for path in directory.rglob("*"):
        if path.suffix in DATA_SUFFIXES and path.is_file():
            data = bytearray(path.read_bytes())
            for offset in range(CORRUPT_EVERY_BYTES // 2, len(data), CORRUPT_EVERY_BYTES):
                data[offset] ^= 4
            path.write_bytes(data)


def run(trial: RepairTrial) -> None:
    """Adds shard 2 and removes shard 1, each with faults in one migration, and then rebalances onto a fourth node."""
    _run_change(trial, ("ADD-SHARD", "2"), source=trial.random.choice((0, 1)), target=2)
    _run_change(trial, ("REMOVE-SHARD", "1"), source=1, target=trial.random.choice((0, 2)))
    new = trial.join()
    trial.change("shard", "rebalance")
    assert new.shards(), f"{new.name} got no replica"
    trial.wait_for_progress(replies=2)


def _run_change(trial: RepairTrial, request: tuple[str, str], source: int, target: int) -> None:
    shards = source, target
    trial.record_event(" ".join(request))
    trial.breakpoints.hold("handover", *shards)
    wait_until(lambda: trial.cluster.nodes[0].call("CLUSTER", "CHANGE", *request), "the change has begun")
    trial.wait_for_step(f"from shard {source} to shard {target}")
    trial.wait_for_step("handing over")

    trial.restart_after_trim(*trial.kill_follower(shards))
    trial.make_leader(trial.lose_replicas(*trial.random.sample(shards, 2)), shards)
    trial.check_export()

    missed_handover = trial.kill_follower(shards)
    trial.breakpoints.hold("drop", *shards)
    trial.wait_for_step(f"shard {source} is deleting its copy")
    trial.restart_after_trim(*missed_handover)
    trial.make_leader(missed_handover[0], shards)
    trial.check_export()
    trial.make_leader(trial.lose_replicas(*trial.random.sample(shards, 2)), shards)

    missed_end, _ = trial.kill_follower(shards)
    trial.breakpoints.release()
    while status(trial.cluster.running[0])["change"] is not None:
        trial.check_export()
    missed_end.start()
    wait_until(missed_end.answers, f"{missed_end.name} has restarted")
    trial.finish_change("shard")
