"""Large JSON values are parsed, printed and freed in short steps, with the same results as in one step."""

from __future__ import annotations

import gc
import json
import sys
import tracemalloc
from collections import deque
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest

from respkv.documents import pieces
from respkv.documents.codec import DEPTH_MAX, ONE_STEP_BYTES_MAX, compact, indented, parse, serialize
from respkv.documents.lazy_free import free_unused
from respkv.keyspace.collections.documents import DocumentValue
from respkv.replies.reply import RespError
from tests.support.one_shard import OneShard

AWKWARD = rb'{"a":1,"":[[],{},"],\\\"{",2],"b,":"\\","a":{"c":[1,[2,3]],"d":0,"c":[4,{"e":5,"f":6}]},"g":[7,8]}'
ELEMENTS = [b"{}", b"[]", b"1000", b'"ab"', b'{"id":1234,"at":[1.5,2.5]}', b"[" * 100 + b"]" * 100]


def array_of(element: bytes, size_bytes: int = ONE_STEP_BYTES_MAX + 1000) -> bytes:
    return b"[%b]" % b",".join([element] * (size_bytes // (len(element) + 1)))


def wide_object(count: int = 60_000) -> bytes:
    return serialize({str(number): 0 for number in range(count)})


def cut_at(text: bytes, at: int) -> bytes:
    return b" " * (pieces.WINDOW_BYTES - at) + text


@pytest.mark.parametrize("is_for_encode", [False, True])
def test_a_text_may_be_cut_anywhere(is_for_encode: bool) -> None:
    for at in range(len(AWKWARD)):
        value = pieces.decode(cut_at(AWKWARD, at), msgspec.json.decode, Mock(), is_for_encode=is_for_encode)
        assert serialize(value) == serialize(json.loads(AWKWARD))


@pytest.mark.parametrize(
    "text", [b"[1,]", b"[,1]", b"[1,,2]", b"[1],2", b'{"a",1}', b'{"a":1,2}', b"[[1,2},3]", b"[1,2"]
)
def test_invalid_text_is_refused_wherever_it_is_cut(text: bytes) -> None:
    for at in range(len(text)):
        with pytest.raises(msgspec.DecodeError) as whole:
            msgspec.json.decode(cut_at(text, at))
        with pytest.raises(msgspec.DecodeError) as cut:
            pieces.decode(cut_at(text, at), msgspec.json.decode, Mock(), is_for_encode=False)
        assert str(cut.value) == str(whole.value)


def test_the_limits_apply_across_pieces() -> None:
    padding = b" " * ONE_STEP_BYTES_MAX
    assert parse(b"[0,%b18446744073709551616,1]" % padding) == [0, 2.0**64, 1]
    deepest = b"[" * 100 + padding + b"0," + b"[" * (DEPTH_MAX - 100) + b"]" * DEPTH_MAX
    parse(deepest)
    with pytest.raises(RespError, match="recursion limit"):
        parse(b"[%b]" % deepest)


def test_a_string_that_spans_windows_is_not_cut() -> None:
    value = ["," * 2 * ONE_STEP_BYTES_MAX, 1]
    assert parse(serialize(value)) == value


def test_an_escape_may_span_two_windows() -> None:
    for length in range(pieces.WINDOW_BYTES - 6, pieces.WINDOW_BYTES):
        value = ["x" * length + '\\",[\\', 1]
        assert indented(serialize(value), b" ", b"\n", b" ", Mock()).decode() == json.dumps(value, indent=1)


@pytest.mark.slow
@pytest.mark.parametrize("element", [*ELEMENTS, None], ids=lambda element: repr(element)[:8])
def test_every_shape_is_handled_in_steps(element: bytes | None) -> None:
    text = b'{"a":{"b":%b}}' % (array_of(element) if element else wide_object())
    assert compact(text, Mock()) == text
    deque(free_unused(), maxlen=0)
    blocks, tracked = sys.getallocatedblocks(), len(gc.get_objects())
    sizes: list[int] = []
    value = parse(text, sizes.append)
    assert max(sizes) < 3 * pieces.WINDOW_BYTES
    assert len(gc.get_objects()) < tracked + 1000
    deque(free_unused(), maxlen=0)
    assert pieces.encode(value, lambda: sizes.append(-1)) == text
    assert sizes.count(-1) > 8
    used = sys.getallocatedblocks() - blocks
    del value
    assert sys.getallocatedblocks() - blocks > 0.9 * used
    deque(free_unused(), maxlen=0)
    assert sys.getallocatedblocks() - blocks < 0.1 * used


@pytest.mark.slow
def test_the_rehashing_of_a_huge_object_is_announced() -> None:
    parse(wide_object(100_000), (sizes := []).append)
    assert max(sizes) > 4 * pieces.WINDOW_BYTES


@pytest.mark.slow
@pytest.mark.parametrize(
    "line",
    ["JSON.SET k $ text", "JSON.SET k $.b text", "JSON.MSET new $ text", "JSON.MERGE k $.b text", "JSON.DEL k $.a",
     "JSON.ARRAPPEND k $.a text", "JSON.ARRTRIM k $.a 0 0", "JSON.GET k", "JSON.GET k $.a", "JSON.GET k .a", "DUMP k",
     "JSON.SET k $.c text", "COPY k new", "RENAME k new", "RESTORE new 0 payload", "FT.SEARCH docs *",
     "FT.SEARCH docs * RETURN 1 $.a"],
)  # fmt: skip
def test_no_command_parses_or_prints_a_large_value_at_once(tmp_path: Path, line: str) -> None:
    shard, text = OneShard(tmp_path), array_of(b'"%b"' % (b"x" * 1000), 2 * ONE_STEP_BYTES_MAX)
    shard([b"JSON.SET", b"k", b"$", b'{"a":%b}' % text])
    shard("FT.CREATE docs ON JSON SCHEMA $.b AS b NUMERIC")
    shard("JSON.SET k $.b 1")
    words = {b"text": text, b"payload": shard("DUMP k")}
    shard.db.pages.clear()
    largest = 0

    def measure(_frame: object, event: str, function: object) -> None:
        nonlocal largest
        if isinstance(getattr(function, "__self__", None), msgspec.json.Encoder | msgspec.json.Decoder):
            if event == "c_call":
                tracemalloc.start()
            else:
                largest = max(largest, tracemalloc.get_traced_memory()[1])
                tracemalloc.stop()

    sys.setprofile(measure)
    try:
        reply = shard([words.get(word, word) for word in line.encode().split()])
    finally:
        sys.setprofile(None)
        shard.engine.close()
    assert not isinstance(reply, RespError)
    assert 0 < largest < ONE_STEP_BYTES_MAX


@pytest.mark.parametrize("element", [*ELEMENTS, None], ids=lambda element: repr(element)[:8])
def test_the_accounting_is_close_to_the_memory_used(element: bytes | None) -> None:
    text = array_of(element, 10_000) if element else wide_object(1000)
    page = DocumentValue.page_of(b"k", text)
    tracemalloc.start()
    page.parse(Mock())
    used_bytes = sum(-(-trace.size // 16) * 16 for trace in tracemalloc.take_snapshot().traces)
    tracemalloc.stop()
    ratio_max = 1.5 if sys.version_info < (3, 12) else 1.7  # the estimate assumes the larger strings of Python 3.11
    assert 0.8 < page.expansion * len(text) / used_bytes < ratio_max


@pytest.mark.slow
def test_parsing_stops_and_frees_its_memory_before_the_node_runs_out(monkeypatch) -> None:
    text = array_of(b"1000", 3 * ONE_STEP_BYTES_MAX)
    monkeypatch.setattr(pieces, "usable_bytes", lambda: 1)
    blocks = sys.getallocatedblocks()
    with pytest.raises(MemoryError):
        parse(text)
    assert sys.getallocatedblocks() - blocks < 10_000
