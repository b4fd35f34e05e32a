"""Damages one file of a simulated node, and checks the outcome. `tests/scenarios/faults/test_damage.py` has the table.

A *sample* is the directories of a stopped cluster that has every kind of file. Each trial starts from a copy of it, and
damages node `a`, the preferred leader of shard 0. Most keys are only in the data files, and after a power failure the
newest are only in the journal.
"""

from __future__ import annotations

import io
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout
from dataclasses import dataclass
from hashlib import shake_128
from pathlib import Path

from respkv.cli import check
from respkv.config import ConfigError
from respkv.constants.tunables import Tunables
from respkv.fileio import checkedfile
from respkv.raft.segment import JournalCorrupt
from respkv.shard.replica.errors import StartError
from respkv.shard.replica.store import UNREADABLE_NAME
from respkv.storage.errors import Damaged
from tests.scenarios.server.archiver import report
from tests.sim.checks.invariants import Broken
from tests.sim.cluster import Sim
from tests.sim.faults.corrupt_replicas import verify_data
from tests.sim.faults.corruption import deterministic_cluster
from tests.sim.storage import trim_logs
from tests.support.damage import read_errors

_VALUES = {f"key:{number}": shake_128(b"%d" % number).digest(5000 if number % 20 == 9 else 900) for number in range(86)}
_DELETED = list(_VALUES)[:2]
_OPTIONS = {"segment_bytes": 1 << 15, "journal_segment_bytes": 1 << 16, "verify_interval_s": 0, "read_cache_bytes": 0}
_TUNABLES = Tunables(index_save_bytes_min=0, index_save_every_s=1)
_REFUSALS = (StartError, Damaged, JournalCorrupt, ConfigError)


@dataclass(frozen=True)
class Sample:
    path: Path
    engine: str
    nodes: int
    stopped_at: float


def _cluster(engine: str, nodes: int, *, start: bool) -> Sim:
    return deterministic_cluster(engine, nodes=nodes, tunables=_TUNABLES, start=start, seed=1 + start, **_OPTIONS)


def make_sample(path: Path, engine: str, nodes: int, *, loses_power: bool) -> Sample:
    with _cluster(engine, nodes, start=True) as sim:
        sim.operate(f"REMOVE {sim.join()}")  # the configuration then no longer describes the cluster
        _write(sim)
        for name in sim.running:
            sim.kill(name, power=True) if loses_power else stop(sim, name)
        checkedfile.write(sim["a"].disk.root / "shard-0" / UNREADABLE_NAME, [b"repaired"], sim["a"].disk)
        shutil.copytree(sim.world.root, path, dirs_exist_ok=True)
        return Sample(path, engine, nodes, sim.world.now)


def _write(sim: Sim) -> None:
    def send(*commands) -> None:
        for command in commands:
            assert not isinstance(reply := sim.call("a", command), Exception), reply

    sets = [["SET", key, value] for key, value in _VALUES.items()]
    send("ACL SETUSER reader on >secret", "FT.CREATE docs SCHEMA color TAG", "HSET key:doc color red", report())
    send(*[["SET", "key:50", bytes(900)]] * 20)  # for a merge
    for part in (sets[:40], [*sets[40:80], ["DEL", _DELETED[0]]]):
        send(*part)
        sim.run_until(lambda: all(each.engine.synced == each.engine.applied for each in sim.world.replicas_of(0)))
    sim.run(2)
    trim_logs(sim, force=True)
    send(*sets[80:], ["DEL", _DELETED[1]])
    sim.run(3)


@contextmanager
def copy_of(sample: Sample) -> Iterator[Sim]:
    """Provides a stopped cluster with the directories of `sample`."""
    with read_errors(), _cluster(sample.engine, sample.nodes, start=False) as sim:
        sim.run(sample.stopped_at - sim.world.now + 1)
        shutil.copytree(sample.path, sim.world.root, dirs_exist_ok=True)
        for node in sim.world.nodes.values():
            node.disk.adopt_files()
        yield sim


def stop(sim: Sim, name: str) -> None:
    """Closes a node's files as a graceful shutdown does."""
    sim.act(name, sim[name].core.vetting.stopping)
    sim.act(name, sim[name].core.close)
    sim.kill(name)


def run_check(sim: Sim) -> str:
    """Runs `respkv check` on node `a`. Returns its output if it fails, and otherwise nothing."""
    with redirect_stdout(io.StringIO()) as output:
        return output.getvalue() if check.run(sim["a"].disk.root) else ""


def start(sim: Sim) -> None:
    sim.start(sim.world.names)
    sim.run_until(lambda: all(node.accepts_clients for node in sim.world.up()), "the nodes accept clients")


def serve(sim: Sim) -> str:
    """Starts the nodes, and has `a` verify its files and serve all reads.

    If it stops, returns its message. If a read or the repair fails, returns the corruption that it has logged.
    """
    try:
        start(sim)
        errors = failed_reads(sim)
        sim.run_until(lambda: sim["a"].replicas, "a has a replica")  # without a journal, it waits for an invitation
        verify_data(sim["a"])  # reads do not find the damage to dead records
        sim.run_until(lambda: not sim.replica("a").maintenance.verify_requested, "the files are verified")
        errors = errors or failed_reads(sim)  # RocksDB has dropped its cache
        sim.run_until(lambda: errors or sim.replica("a").is_healthy or sim.events("repair_impossible"), "a is repaired")
    except (Broken, *_REFUSALS) as error:
        if not isinstance(error.__cause__ if isinstance(error, Broken) else error, _REFUSALS):
            raise
        return str(error)
    errors += sim.events("repair_impossible")
    return f"{errors[0]}: {sim.events('replica_damaged')}" if errors else ""


def failed_reads(sim: Sim) -> list[Exception]:
    """Reads everything through node `a`, and returns the error replies. Any other reply must be right."""
    expected = {f"GET {key}": None if key in _DELETED else value for key, value in _VALUES.items()}
    expected["DBSIZE"] = len(_VALUES) - len(_DELETED) + 1
    expected["FT.SEARCH docs @color:{red} NOCONTENT"] = [1, b"key:doc"]
    expected["ACL USERS"] = [b"default", b"reader"]
    with sim.connect("a") as wire:
        replies = dict(zip(expected, wire.pipeline(*expected), strict=True))
    wrong = [each for each, reply in replies.items() if reply != expected[each] and not isinstance(reply, Exception)]
    assert not wrong, f"wrong replies to {wrong}"
    return [reply for reply in replies.values() if isinstance(reply, Exception)]


def wait_repaired(sim: Sim) -> None:
    """Waits until node `a` knows of no corruption, and serves shard 0 from its own files."""

    sim.run_until(lambda: sim.replica("a").is_healthy and not sim["a"].journal.has_missing_records, "a is repaired")
    sim.transfer(0, "a")
    sim.wait_caught_up()
