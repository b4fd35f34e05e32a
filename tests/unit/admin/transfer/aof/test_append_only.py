"""Tests the parsing and local replay of append-only files, and the dump of a shard with expired hash fields."""

from __future__ import annotations

import io
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from respkv.admin.transfer import files
from respkv.admin.transfer.aof import parser, scratch
from respkv.admin.transfer.aof.replay import Part, convert
from respkv.admin.transfer.export import exporting
from respkv.admin.transfer.target.unsupported import Unsupported
from respkv.commands.keys.transfer import SWAPPED_MAX
from respkv.keyspace import rdb
from respkv.keyspace.db import Db
from respkv.keyspace.system import LAYOUT
from respkv.resp.encoder import encode_commands
from respkv.storage.opening import open_engine


def commands(text: str) -> list[list[bytes]]:
    return [command.encode().split() for command in text.split(";")]


def contents(data: bytes) -> dict[bytes, Any]:
    keys = [item for item in files.read(data) if isinstance(item, files.Key)]
    return {key.name: rdb.load(key.payload, 1 << 30).content for key in keys}


def replay(text: str) -> dict[bytes, Any]:
    output = io.BytesIO()
    convert([Part("log", encode_commands(commands(text)))], output, Mock(), Mock(), Unsupported(Mock(), skips=True))
    return contents(output.getvalue())


def test_a_log_that_is_cut_at_any_byte_ends_after_a_whole_command_or_transaction() -> None:
    units = [b"#TS:1\r\n", *(encode_commands(commands(text)) for text in ("SET a 1", "MULTI; INCR a; EXEC", "DEL a"))]
    data, ends = b"".join(units), [len(b"".join(units[:count])) for count in range(len(units) + 1)]
    for size in range(len(data) + 1):
        assert parser.complete_end(data[:size], 0) == max(end for end in ends if end <= size)


@pytest.mark.parametrize("value", [b"", b"\r\n", b"a\r\n$1\r\nb", b"a\r", b"x" * 2020, b"x" * 5000], ids=len)
def test_a_word_may_have_any_length_and_line_breaks(value: bytes) -> None:
    logged = [[b"SET", b"key", value], [b"MSET", value, value, b"a", b"b"]]
    data = encode_commands(logged)
    assert [words for _, words in parser.commands(data, 0, parser.complete_end(data, 0))] == logged


def test_a_short_command_is_parsed_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(parser, "_BULK", None)
    assert parser.complete_end(data := encode_commands([[b"SET", b"key", b"value"]]), 0) == len(data)


def test_nothing_expires_before_the_end_of_the_log() -> None:
    assert replay("SET a 1 PXAT 5000; INCR a; PERSIST a; SET b 1 PXAT 5000; INCR b") == {b"a": b"2"}


@pytest.mark.parametrize(
    "text", ["EXPIRE a 5", "SET a 1 EX 5", "EVAL return 0", "SELECT -1", "EXEC", "SELECT 20; MOVE a 0", "SWAPDB 0 20"]
)
def test_a_log_that_cannot_be_replayed_exactly_is_refused(text: str) -> None:
    with pytest.raises(files.FileError, match="at byte"):
        replay(text)


@pytest.mark.parametrize("text", ["PFADD p x; PFCOUNT p; DEL p", "SCRIPT LOAD return", "SCRIPT FLUSH", "PUBLISH c m"])
def test_commands_that_are_logged_without_being_writes_are_accepted(text: str) -> None:
    assert replay(f"{text}; SET a 1") == {b"a": b"1"}


def test_the_keys_of_slots_that_have_moved_away_are_removed() -> None:
    """`a`, `b` and `c` are in the slots 15495, 3300 and 7365."""
    long = "{b}" + "k" * 70_000
    log = f"MSET a 1 b 1 c 1; RPUSH {{b}}list 1; SET {long} 1; TRIMSLOTS RANGES 2 0 3300 15495 15495; INCR a"
    assert replay(f"{log}; COPY {long} copy") == {b"a": b"1", b"c": b"1"}


def test_an_exec_without_multi_is_ignored() -> None:
    assert replay("SET a 1; EXEC; INCR a") == {b"a": b"2"}


def test_a_key_with_an_unsupported_name_takes_part_in_the_replay() -> None:
    long = "k" * 70_000
    assert replay(f"SET {long} {long}; APPEND {long} x; RENAME {long} a") == {b"a": f"{long}x".encode()}


@pytest.mark.slow
def test_swapdb_is_replayed_for_databases_of_any_size() -> None:
    many = " ".join(f"k{number} 1" for number in range(SWAPPED_MAX + 1))
    assert len(replay(f"MSET {many}; SWAPDB 0 1")) == SWAPPED_MAX + 1


def test_swapdb_applies_to_the_commands_before_it_only() -> None:
    log = "SET a 1; SELECT 1; SET b 1; SWAPDB 0 1; SWAPDB 1 2; SET c 1; MOVE c 0; SELECT 2; COPY a d DB 1; COPY a e"
    output = io.BytesIO()
    convert([Part("log", encode_commands(commands(log)))], output, Mock(), Mock(), Unsupported(Mock(), skips=False))
    found = {key.name: key.position.database for key in files.read(output.getvalue())}
    assert found == {b"a": 2, b"b": 0, b"c": 0, b"d": 1, b"e": 2}


def test_maintenance_during_the_replay_loses_nothing(tmp_path: Path) -> None:
    items = [f"{number:0100}" for number in range(11_000)]
    push = " ".join(items)
    filler = ["DEL none"] * scratch.MAINTENANCE_INTERVAL_BATCHES
    with open_engine(tmp_path, **LAYOUT) as engine:
        shard = scratch.ScratchShard(engine)
        for batch in (f"RPUSH a {push}", f"RPUSH b {push}", f"DEL a; RPUSH c {push}; DEL c", *filler, "LPOP b"):
            assert shard.execute(commands(batch)) is None
        found = {key.name: rdb.load(key.payload, 1 << 30).content for key in shard.live_keys()}
    assert found == {b"b": [item.encode() for item in items[1:]]}


def test_a_shard_with_expired_hash_fields_is_exported(tmp_path: Path) -> None:
    """The leader may not have removed the fields yet when its snapshot is taken."""
    output = io.BytesIO()
    with open_engine(tmp_path, **LAYOUT) as engine:
        written = commands("HSET h a 1 b 2; HPEXPIREAT h 5000 FIELDS 1 a; SET gone 1 PXAT 5000")
        assert scratch.ScratchShard(engine).execute(written) is None
        writer = files.Writer(output)
        export = exporting._Export(writer, Mock(), Mock())
        export._write_keys(Db(engine), progress_per_key=1)
        assert export.key_count == 1
        writer.close()
    assert contents(output.getvalue())[b"h"][b"b"] == b"2"
