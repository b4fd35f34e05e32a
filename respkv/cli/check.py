"""`respkv check`: verifies the data files and the journal of a stopped node."""

from __future__ import annotations

from pathlib import Path

from respkv.cli.output import counted, progress
from respkv.cli.process import running_pid
from respkv.config import ConfigError
from respkv.fileio.finding import Finding
from respkv.printable import printable


def run(directory: Path) -> int:
    found = (path for path in directory.glob("shard-*/") if not path.suffix)  # not shard-0.incoming
    shards = sorted(found, key=lambda path: (len(path.name), path.name))
    journal = directory / "journal"
    if not directory.is_dir():
        raise ConfigError(str(directory), "no such directory")
    if not shards and not journal.is_dir():
        nodes = sorted(path.name for path in directory.glob("node-*/"))
        hint = f", but it contains nodes: check {directory / nodes[0]}" if nodes else ""
        raise ConfigError(str(directory), f"not a node's directory (no journal, no shard-*){hint}")
    pid = running_pid(directory)
    if pid:
        raise ConfigError(str(directory), f"in use by process {pid}; stop the node first")

    from respkv import storage
    from respkv.keyspace.system import LAYOUT
    from respkv.node import manifest
    from respkv.raft import journal as raft_journal

    try:
        manifest.refuse_newer_formats(directory)
    except storage.NewerFormat as error:
        raise ConfigError(str(directory), f"cannot be checked: {error}") from None
    size = max(1, sum(file.stat().st_size for shard in shards for file in shard.glob("*.data")))
    read: set[Path] = set()
    findings: list[Finding] = []
    try:
        with progress(f"reading {directory}") as report:

            def seen(file: Path) -> None:
                read.add(file)
                report(sum(each.stat().st_size for each in read), size)

            for shard in shards:
                findings += storage.check(shard, **LAYOUT, seen=seen)
    except storage.Locked as error:
        raise ConfigError(str(directory), f"in use: {error}") from None
    in_journal, base_indexes = raft_journal.check(journal)
    findings += in_journal
    if not any(finding.is_damage for finding in findings):
        findings += _gaps(directory, base_indexes)
    for finding in findings:
        print(printable(f"{finding.file} at {finding.offset}: {finding.kind}: {finding.detail}"))
    scope = f"{counted(len(shards), 'shard')}{' and the journal' if journal.is_dir() else ''}"
    files = [path for part in (*shards, journal) for path in part.rglob("*") if path.is_file()]
    size_mb = sum(path.stat().st_size for path in files) / (1 << 20)
    corruption = [finding for finding in findings if finding.is_damage]
    verdict = counted(len(corruption), "damaged place") if corruption else "no damage"
    print(f"{printable(directory)}: {verdict} in {scope} ({counted(len(files), 'file')}, {size_mb:.1f} MB)")
    return 1 if corruption else 0


def _gaps(directory: Path, base_indexes: dict[int, int]) -> list[Finding]:
    """Returns a finding for each shard whose data ends before its first journal entry."""
    from respkv import storage

    findings = []
    for shard, base in sorted(base_indexes.items()):
        path = directory / f"shard-{shard}"
        held = storage.last_index(path)
        if max(1, held) < base:
            findings.append(Finding(path, 0, "damage", f"holds entries up to {held}, the journal begins after {base}"))
    return findings
