"""`respkv check`: verifies the files of a stopped node, and that it can start with them."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path

from respkv.cli.output import progress, say
from respkv.cli.process import require_stopped_node
from respkv.config import ConfigError
from respkv.fileio.finding import Finding
from respkv.keyspace.system import LAYOUT
from respkv.node import small_files
from respkv.node.engines import describe_mixed_engines, replica_directories
from respkv.node.identity import manifest
from respkv.node.recovery.start import refuse_unusable
from respkv.raft import journal_reader
from respkv.storage import opening
from respkv.storage.errors import Damaged, EngineUnavailable, Locked, NewerFormat
from respkv.text.printable import counted, printable


def run(directory: Path) -> int:
    require_stopped_node(directory, "check")
    journal = directory / "journal"
    try:
        manifest.refuse_newer_formats(directory)
        shards = replica_directories(directory)
        findings = _check_shards(directory, shards)
    except (NewerFormat, EngineUnavailable) as error:
        raise ConfigError(str(directory), f"cannot be checked: {error}") from None
    except Locked as error:
        raise ConfigError(str(directory), f"in use: {error}") from None
    in_journal, base_indexes = journal_reader.check(journal, partial(_applied, directory))
    findings += in_journal
    if not any(finding.is_damage for finding in findings):
        findings += _gaps(directory, base_indexes)
    findings += small_files.check(directory)
    for finding in findings:
        kind = "corruption" if finding.is_damage else finding.kind
        say(f"{finding.file} at {finding.offset}: {kind}: {finding.detail}")
    if refusal := describe_mixed_engines(directory, shards) or _refusal(directory):
        say(f"{directory}: {refusal}")
    scope = f"{counted(len(shards), 'shard')}{' and the journal' if journal.is_dir() else ''}"
    files = [path for part in (*shards, journal) for path in part.rglob("*") if path.is_file()]
    size_mb = sum(path.stat().st_size for path in files) / (1 << 20)
    corruption = [finding for finding in findings if finding.is_damage]
    verdict = counted(len(corruption), "corrupt location") if corruption else "no corruption"
    print(f"{printable(directory)}: {verdict} in {scope} ({counted(len(files), 'file')}, {size_mb:.1f} MB)")
    return 1 if corruption or refusal else 0


def _refusal(directory: Path) -> str | None:
    try:
        refuse_unusable(directory)
    except manifest.WrongDirectory as error:
        return f"the node cannot start: {error}"
    return None


def _check_shards(directory: Path, shards: list[Path]) -> list[Finding]:
    """Verifies the `shards` directories, each of which is an equal part of the progress bar."""

    def advance(report: Callable[[int, int], None], position: int, done: int, total: int) -> None:
        report(100 * position + 100 * done // max(1, total), 100 * len(shards))

    findings: list[Finding] = []
    with progress(f"reading {directory}") as report:
        for position, shard in enumerate(shards):
            findings += opening.check_directory(shard, partial(advance, report, position), **LAYOUT)
    return findings


def _applied(directory: Path, shard: int) -> int:
    """Returns the last entry in a shard's data files, or 0 if they are corrupt."""
    try:
        return opening.last_index(directory / f"shard-{shard}")
    except Damaged:
        return 0


def _gaps(directory: Path, base_indexes: dict[int, int]) -> list[Finding]:
    """Returns a finding for each shard whose Raft log lacks entries that are not yet applied to its data files.

    `base_indexes` has, by shard, the index after which the log begins.
    """
    findings = []
    for shard, base in sorted(base_indexes.items()):
        path = directory / f"shard-{shard}"
        held = opening.last_index(path)
        if max(1, held) < base:
            findings.append(Finding(path, 0, "damage", f"holds entries up to {held}, the journal begins after {base}"))
    return findings
