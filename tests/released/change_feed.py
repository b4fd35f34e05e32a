"""Reads an archive's change feed with any version."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from respkv.admin.backup.directory import DirectoryDestination
from respkv.admin.backup.times import format_time
from tests.released.version import Program
from tests.support.archiving import periods


def changes(program: Program, archive: Path, *flags: str) -> tuple[list[str], list[dict[str, Any]]]:
    """Returns the cursors and the rest of the lines. Two runs may print different cursors for one line."""
    (period,) = periods(DirectoryDestination(archive))
    until = format_time(period.until_us)
    output = program.python("-m", "respkv", "backup", "changes", str(archive), "--until", until, *flags)
    lines = [json.loads(line) for line in output.splitlines()]
    return [line.pop("cursor") for line in lines], lines
