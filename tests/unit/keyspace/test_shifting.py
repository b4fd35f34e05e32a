"""Converting the stored expiries of a hash to another clock."""

from __future__ import annotations

import os
import random
from pathlib import Path

import pytest

from respkv.constants.tunables import Tunables
from respkv.keyspace.collections.shifting import shifted_row
from respkv.storage.batch import Batch
from respkv.storage.engine import Row
from respkv.storage.record import Record
from tests.support.one_shard import NOW_MS, OneShard


@pytest.mark.parametrize("page_items_max", [4, 32])
def test_shifted_records_equal_those_written_on_the_other_clock(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, page_items_max: int
) -> None:
    rows: list[Row] = []
    put_record = Batch.put_record

    def recording(batch: Batch, key: bytes, record: Record) -> None:
        rows.append((key, *record))
        put_record(batch, key, record)

    def written(shift_ms: int) -> list[Row]:
        rng, at_ms = random.Random(1), NOW_MS + shift_ms + 1
        shard = OneShard(tmp_path / str(shift_ms), tunables=Tunables(page_items_max=page_items_max))
        rows.clear()
        for number in range(80):
            shard(f"HSET h {number} {'v' * 30}" + "".join(f" {rng.random()} v" for _ in range(number // 8)))
            if number > 10:
                shard(f"HPEXPIREAT h {at_ms + rng.randrange(1000)} FIELDS 1 {rng.randrange(number)}")
            if number == 40:
                shard(f"PEXPIREAT h {at_ms}")
        shard.engine.close()
        return list(rows)

    monkeypatch.setattr(Batch, "put_record", recording)
    monkeypatch.setattr(os, "urandom", bytes)  # for equal collection ids
    assert [shifted_row(row, 777) for row in written(0)] == written(777)
