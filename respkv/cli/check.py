"""`respkv check`: verifies the data files and the journal (the Raft log of all shards) of a stopped node."""

from __future__ import annotations

from pathlib import Path

from respkv.cli.output import progress
from respkv.cli.process import running_pid
from respkv.config import ConfigError
from respkv.fileio.finding import Finding
from respkv.printable import counted, printable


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
    from respkv.raft import journal_reader

    try:
        manifest.refuse_newer_formats(directory)
    except storage.NewerFormat as error:
        raise ConfigError(str(directory), f"cannot be checked: {error}") from None
    shards = _without_removed(directory, shards)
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
    in_journal, base_indexes = journal_reader.check(journal)
    findings += in_journal
    if not any(finding.is_damage for finding in findings):
        findings += _gaps(directory, base_indexes)
    for finding in findings:
        kind = "corruption" if finding.is_damage else finding.kind
        print(printable(f"{finding.file} at {finding.offset}: {kind}: {finding.detail}"))
    scope = f"{counted(len(shards), 'shard')}{' and the journal' if journal.is_dir() else ''}"
    files = [path for part in (*shards, journal) for path in part.rglob("*") if path.is_file()]
    size_mb = sum(path.stat().st_size for path in files) / (1 << 20)
    corruption = [finding for finding in findings if finding.is_damage]
    verdict = counted(len(corruption), "corrupt location") if corruption else "no corruption"
    print(f"{printable(directory)}: {verdict} in {scope} ({counted(len(files), 'file')}, {size_mb:.1f} MB)")
    return 1 if corruption else 0


def _without_removed(directory: Path, shards: list[Path]) -> list[Path]:
    """Returns the `shards` directories except those of replicas that were removed from this node.

    Those may be partly deleted, and the next start deletes the rest.
    """
    from respkv.raft import journal_reader, segment

    try:
        removed = {f"shard-{shard}" for shard in journal_reader.read_tombstones(directory / "journal")}
    except segment.JournalCorrupt:  # reported by `journal_reader.check`
        return shards
    return [path for path in shards if path.name not in removed]


def _gaps(directory: Path, base_indexes: dict[int, int]) -> list[Finding]:
    """Returns a finding for each shard whose Raft log lacks entries that are not yet applied to its data files.

    `base_indexes` has, by shard, the index after which the log begins.
    """
    from respkv import storage

    findings = []
    for shard, base in sorted(base_indexes.items()):
        path = directory / f"shard-{shard}"
        held = storage.last_index(path)
        if max(1, held) < base:
            findings.append(Finding(path, 0, "damage", f"holds entries up to {held}, the journal begins after {base}"))
    return findings
