"""The bounds on repeated reads and on time slices, and the key scan of a build."""

from __future__ import annotations

from contextlib import closing, suppress
from itertools import count, islice

from respkv.keyspace.prefetch import without_waiting
from respkv.keyspace.values import ColdRead
from respkv.search.cold_documents import ATTEMPTS_MAX, ColdDocuments
from respkv.search.key_scan import KeyScan, Listing
from respkv.shard.state.indexes import BUILD_SLICE_S
from respkv.storage.fetching import Fetch
from tests.support.one_shard import OneShard


def add_hashes(shard: OneShard) -> set[bytes]:
    keys = {b"k%d" % number for number in range(30)}
    for key in sorted(keys):
        shard([b"HSET", key, b"color", b"red"])
    return keys


def test_a_background_read_that_is_always_cold_blocks_in_the_end(shard: OneShard) -> None:
    fetcher, waits = shard.engine.fetcher, []

    def read() -> str:
        if fetcher.on_cold is not None:
            fetcher.on_cold(Fetch())
        return "content"

    assert without_waiting(fetcher, ColdDocuments(shard.engine, waits.append).read, b"k", read) == "content"
    assert len(waits) == ATTEMPTS_MAX


def test_an_interrupted_scan_misses_no_key(shard: OneShard, monkeypatch) -> None:
    keys, original, found = add_hashes(shard), shard.engine.scan, {}

    def interrupted(*args):
        parts = original(*args)
        yield from islice(parts, 3)
        if next(parts, None):
            raise ColdRead(Fetch())

    monkeypatch.setattr(shard.engine, "scan", interrupted)
    scan = KeyScan(Listing(shard.engine), (b"k",))
    for _ in keys:
        with suppress(ColdRead):
            scan.advance(found, 1000)
    assert (scan.is_done, set(found)) == (True, keys)


def test_a_cold_bitcask_is_scanned_in_the_order_of_its_records(tmp_path) -> None:
    shard, order = OneShard(tmp_path, "bitcask"), []
    with closing(shard.engine):
        keys, scan = add_hashes(shard), KeyScan(Listing(shard.engine), (b"k",))
        shard.engine.fetcher.is_cold = True
        while not scan.is_done:
            scan.advance(found := {}, 7)
            order += reversed(found)
            assert scan.keys_left == len(keys) - len(order)
    assert order == sorted(keys)


def test_a_build_takes_short_time_slices(shard: OneShard) -> None:
    add_hashes(shard)
    shard("FT.CREATE docs SCHEMA color TAG")
    shard.indexes.suspender.now = count(step=BUILD_SLICE_S / 10).__next__
    shard.indexes.advance()
    assert 0 < len(shard.indexes.started[0].index) <= 10
    shard.indexes.stop()
