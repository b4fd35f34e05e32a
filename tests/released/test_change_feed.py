"""A consumer of the change feed keeps its cursor through an upgrade and a rollback."""

from __future__ import annotations

from pathlib import Path

from tests.released.change_feed import changes
from tests.released.version import CURRENT, LATEST, Version, since


@since("0.4.0")
def test_a_cursor_survives_an_upgrade_and_a_rollback(version: Version, tmp_path: Path) -> None:
    """The archive has equally many writes before and after its shard changes."""
    archive, released = version.unpack("archive", tmp_path), version.program(tmp_path / "program")
    cursors, expected = changes(released, archive)
    assert changes(CURRENT, archive, "--after", cursors[-1]) == ([], [])

    within_a_moment = next(i for i, line in enumerate(expected) if line["time"] == expected[i + 1]["time"])
    cursors, lines = changes(CURRENT, archive, "--after", cursors[within_a_moment])
    assert lines == expected[within_a_moment + 1 :]

    if version == LATEST:
        after_resharding = len(lines) * 3 // 4
        assert changes(released, archive, "--after", cursors[after_resharding])[1] == lines[after_resharding + 1 :]
