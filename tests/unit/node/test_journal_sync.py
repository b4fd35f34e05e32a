"""When the journal's syncs are requested."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from respkv.config import Config
from respkv.config.live import Live
from respkv.node.journal_sync import JournalSync
from respkv.raft.journal import Journal


@pytest.mark.parametrize("policy", ["always", "everysec"])
def test_a_frame_whose_sync_is_in_flight_is_not_requested_again(tmp_path: Path, policy: str) -> None:
    """The second sync would use the descriptor of a segment that the first one allows to be closed."""
    requested: list[int] = []

    def request(_descriptors: tuple[int, ...], sequence: int) -> None:
        requested.append(sequence)

    syncer: Any = SimpleNamespace(request=request, request_inline=request)
    journal = Journal.open(tmp_path / "journal", [0], segment_bytes=1 << 16)
    sync = JournalSync(Live(Config(appendfsync=policy)), journal, {}, lambda _done: syncer)
    journal.logs[0].add(b"entry", 2, 1)
    sync.flush()
    sync.request()
    sync.tick()
    assert requested.count(journal.sequence) == 1
    journal.close()
