"""`Db`: write transactions, expiry, restarts, and digests that are equal on all replicas."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any, TypeVar

import pytest

from respkv.keyspace.collections.hashes import HashValue
from respkv.keyspace.collections.lists import ListValue
from respkv.keyspace.collections.sets import SetValue
from respkv.keyspace.collections.sorted_sets import SortedSetValue
from respkv.keyspace.collections.values import Collection, Mapping
from respkv.keyspace.db import NO_EXPIRY
from respkv.keyspace.digest import Digest, digest, digest_of_value
from respkv.keyspace.values import LIST
from respkv.replies.reply import RespError
from respkv.storage.record import encode_puts
from tests.support.one_shard import NOW_MS, OneShard

T = TypeVar("T")


def run(shard: OneShard) -> Digest:
    return result(digest(shard.db))


def result(slices: Generator[None, None, T]) -> T:
    """Runs a generator to its end and returns its result."""
    found: list[T] = []

    def last() -> Iterator[None]:
        found.append((yield from slices))

    for _ in last():
        pass
    return found[0]


def test_a_write_needs_a_transaction_and_transactions_do_not_nest(shard: OneShard) -> None:
    with pytest.raises(RuntimeError, match="outside"):
        shard.db.set_string(b"k", b"v")
    shard.db.begin()
    with pytest.raises(RuntimeError, match="already"):
        shard.db.begin()


def test_pre_encoded_puts_and_commands_share_a_transaction(shard: OneShard) -> None:
    shard("SET b 1 EX 10")
    with shard.batch():
        shard.db.put_encoded([b"a", b"b"], *encode_puts([b"a", b"b"], [b"1", b"2"]))
        assert (shard.db.string(b"a"), shard.db.expire_at_ms(b"b")) == (b"1", NO_EXPIRY)
        shard.db.set_string(b"a", b"3", NOW_MS + 5)
    assert (shard("GET a"), shard("PTTL a"), shard("TTL b")) == (b"3", 5, -1)


def test_a_large_string_that_is_updated_repeatedly_is_read_once(
    shard: OneShard, monkeypatch: pytest.MonkeyPatch
) -> None:
    shard("SETRANGE k 9000 x")
    read, get = [], shard.engine.get
    monkeypatch.setattr(shard.engine, "get", lambda *args: (read.append(args), get(*args))[1])
    assert [shard(f"SETBIT k {bit % 7} 1") for bit in range(20)] == [0] * 7 + [1] * 13
    assert len(read) == 1


def test_only_strings_are_read_as_strings(shard: OneShard) -> None:
    shard.put_other_type(b"other")
    shard.put_other_type(b"late", NOW_MS)
    with pytest.raises(RespError, match="WRONGTYPE"):
        shard.db.string(b"other")
    assert shard.db.string(b"late") is None
    assert shard.db.type_of(b"other") == LIST


def test_the_key_count_excludes_expired_keys_that_are_not_removed_yet(shard: OneShard) -> None:
    shard("MSET a 1 b 1 c 1")
    shard("PEXPIRE a 10")
    shard("PEXPIRE b 20")
    shard.db.now_ms += 10
    assert len(shard.db.keys) == 2
    with shard.batch():
        assert len(shard.db.keys) == 2
        shard.db.set_string(b"a", b"2")
        assert len(shard.db.keys) == 3
        assert not shard.db.delete(b"none")
        assert shard.db.delete(b"c")
        assert len(shard.db.keys) == 2
    shard.db.now_ms += 10
    assert len(shard.db.keys) == 1
    assert shard.db.wait_for_engine().deadlines.due(shard.db.now_ms, 10) == [b"b"]


def test_deleting_an_expired_key_removes_it_without_counting_it(shard: OneShard) -> None:
    shard("SET a 1 PX 10")
    shard.db.now_ms += 10
    assert shard("DEL a") == 0
    assert len(shard.engine) == 0


def test_expiry_survives_a_restart(tmp_path: Path) -> None:
    shard = OneShard(tmp_path)
    shard("SET a 1 PX 10")
    shard("SET b 1")
    shard.engine.close()
    again = OneShard(tmp_path)
    assert (again("PTTL a"), again("TTL b")) == (10, -1)
    again.db.now_ms += 10
    assert again.db.wait_for_engine().deadlines.due(again.db.now_ms, 5) == [b"a"]
    again.engine.close()


def test_a_flush_resets_the_expiry_index(shard: OneShard) -> None:
    shard("SET a 1 PX 10")
    with shard.batch():
        shard.db.flush_all()
        shard.db.set_string(b"b", b"1", NOW_MS + 10)
    shard("SET c 1 PX 10")
    shard.db.now_ms += 10
    assert sorted(shard.db.wait_for_engine().deadlines.due(shard.db.now_ms, 5)) == [b"b", b"c"]
    assert len(shard.db.keys) == 0
    assert shard.db.wait_for_engine().expiring_count == 2


def test_expiry_figures_for_info(shard: OneShard) -> None:
    assert shard.db.keys.expiry_figures() == (0, 0)
    shard("SET a 1 PX 100")
    shard("SET b 1 PX 300")
    shard("SET c 1")
    assert shard.db.keys.expiry_figures() == (2, 200)


def test_changing_the_expiry_keeps_a_collection_cached(shard: OneShard) -> None:
    with shard.batch():
        shard.db.set_collection(HashValue, b"k", dict.fromkeys([b"%d" % number for number in range(100)], b"value"))
    root = shard.db.collection(HashValue, b"k").root  # type: ignore[union-attr]
    for line in ("EXPIRE k 100", "EXPIRE k 200", "HSET k f v", "PERSIST k"):
        assert shard(line) == 1
        assert shard.db.collection(HashValue, b"k").root is root  # type: ignore[union-attr]
    with shard.batch():
        shard.db.set_expiry(b"k", NOW_MS + 1)
        shard.db.set_collection(HashValue, b"k", {b"other": b"value"})
    assert shard("HGET k other") == b"value"


def test_the_digest_depends_on_the_data_and_not_on_the_file_layout(shard: OneShard, tmp_path: Path) -> None:
    other = OneShard(tmp_path / "other")
    for i in range(1000):
        shard(f"SET k{i} {i}")
    for i in reversed(range(1000)):
        other(f"SET k{i} x")
        other(f"SET k{i} {i}")
    other("SET gone 1")
    other("DEL gone")
    mine, theirs = run(shard), run(other)
    assert (mine.value, mine.keys) == (theirs.value, 1000)
    assert mine.first_applied == mine.last_applied == shard.engine.applied
    for line in ("SET k1 2", "EXPIRE k2 100", "DEL k3", "SET k1 1"):
        before = run(shard).value
        shard(line)
        assert run(shard).value != before
    other.engine.close()


def test_the_digest_depends_on_a_collections_items_and_not_on_its_pages(shard: OneShard, tmp_path: Path) -> None:
    """The collections are small or have many pages. One shard builds them through many separate changes."""
    other = OneShard(tmp_path / "other")
    for count in (3, 2000):
        words = [b"%d" % number for number in range(count)]
        contents: list[tuple[type[Collection], Any]] = [
            (HashValue, dict(zip(words, reversed(words), strict=True))), (SetValue, words), (ListValue, words),
            (SortedSetValue, {word: len(word) / 3 for word in words}),
        ]  # fmt: skip
        for kind, content in contents:
            key = b"%d %d" % (kind.type, count)
            with shard.batch():
                shard.db.set_collection(kind, key, content)
            for start in range(0, count, 300):
                with other.batch():
                    value = other.db.changing(kind, key)
                    if isinstance(value, ListValue):
                        value.push(words[start : start + 300], left=False)
                    elif isinstance(value, Mapping):
                        for word in reversed(words[start : start + 300]):
                            value.put(word, content[word] if isinstance(content, dict) else True)
            assert result(digest_of_value(shard.db, key)) == result(digest_of_value(other.db, key))
    assert run(shard).value == run(other).value
    seen = {run(shard).value}
    for key in (b"5 2000", b"3 3", b"4 2000"):
        with shard.batch():
            value = shard.db.any_collection(key)
            assert isinstance(value, Mapping)
            value.put(b"2", {HashValue: b"new", SetValue: True, SortedSetValue: 5.0}[type(value)])
            value.pop(b"1")
        seen.add(run(shard).value)
    with shard.batch():
        shard.db.changing(ListValue, b"2 2000").splice(1, 2, [b"2", b"1"])
    assert len(seen | {run(shard).value}) == 5
    other.engine.close()


def test_the_digest_excludes_expired_keys(shard: OneShard) -> None:
    empty = run(shard).value
    shard("SET a 1 PX 10")
    assert run(shard).value != empty
    shard.db.now_ms += 10
    assert run(shard) == Digest(empty, 0, shard.engine.applied, shard.engine.applied)


def test_the_digest_is_computed_in_slices_and_detects_concurrent_writes(shard: OneShard) -> None:
    for i in range(600):
        shard(f"SET k{i} {i}")
    slices = digest(shard.db)
    next(slices)
    shard("SET new 1")
    found = result(slices)
    assert found.last_applied == found.first_applied + 1
