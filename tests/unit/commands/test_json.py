"""The JSON commands on one shard: replies, effects, errors, keyspace events and limits."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest

from respkv.commands.core.table import all_specs
from respkv.commands.documents import plan
from respkv.constants.tunables import Tunables
from respkv.documents.codec import DEPTH_MAX, DOCUMENT_BYTES_MAX, parse, serialize
from respkv.keyspace.collections.documents import DocumentValue
from respkv.keyspace.events import MODULE, Observer
from respkv.replies import errors
from respkv.replies.reply import OK, RespError, Simple
from respkv.resp.encoder import encode
from tests.support.one_shard import OneShard

DOCUMENT = {"n": 1, "s": "é", "t": True, "a": [1, 2, 3], "o": {"n": 2.5, "s": "ab", "t": False, "a": [], "z": None}}
INNER = DOCUMENT["o"]
TEXT = serialize(DOCUMENT)
GONE = object()
NO_PATH, NO_KEY, ARITY = "Path does not exist", "key that doesn't exist", "wrong number of arguments"


@pytest.fixture
def shard(shard: OneShard) -> OneShard:
    """The key `k` holds `DOCUMENT`, and `text` holds a string."""
    shard(b"JSON.SET k $ " + TEXT)
    shard("SET text 1")
    return shard


def observe(shard: OneShard) -> Observer:
    observer = shard.db.observer = Observer()
    observer.event_mask = MODULE
    return observer


def assert_reply(reply: Any, expected: Any) -> None:
    """Compares encodings, in which 1 and 1.0 differ. A tuple holds the replies of RESP2 and RESP3."""
    resp2, resp3 = expected if isinstance(expected, tuple) else (expected, expected)
    assert (encode(reply, 2), encode(reply, 3)) == (encode(resp2, 2), encode(resp3, 3))


def edited(changes: dict[str, Any], original: dict[str, Any] = DOCUMENT) -> dict[str, Any]:
    return {name: value for name, value in (original | changes).items() if value is not GONE}


# Each command, and its reply.
READS: dict[str, Any] = {
    "GET k": TEXT,
    "GET k .": TEXT,
    "GET k $": b"[%b]" % TEXT,
    "GET k NOESCAPE $": b"[%b]" % TEXT,
    "GET k $..n": b"[1,2.5]",
    "GET k ..n": b"1",
    "GET k o.z": b"null",
    "GET k $.x": b"[]",
    "GET k n .o.n": b'{"n":1,".o.n":2.5}',
    'GET k n $["x"] $..n': rb'{"n":[1],"$[\"x\"]":[],"$..n":[1,2.5]}',
    "GET k indent > newline / space _ n a": b'{/>"n":_1,/>"a":_[/>>1,/>>2,/>>3/>]/}',
    "GET missing": None,
    "GET missing $.n": None,
    "MGET k missing text k $..n": [b"[1,2.5]", None, None, b"[1,2.5]"],
    "MGET k ..n": [b"1"],
    "MGET k x": [None],
    "TYPE k": (b"object", [b"object"]),
    "TYPE k $.o.*": (names := [b"number", b"string", b"boolean", b"array", b"null"], [names]),
    "TYPE k ..n": (b"integer", [b"integer"]),
    "TYPE k x": (None, [None]),
    "TYPE k $.x": ([], [[]]),
    "TYPE missing $": (None, [None]),
    "STRLEN k s": 2,
    "STRLEN k $.*": [None, 2, None, None, None],
    "STRLEN missing": None,
    "ARRLEN k ..a": 3,
    "ARRLEN k $..a": [3, 0],
    "ARRLEN k $.n": [None],
    "ARRLEN missing": None,
    "OBJLEN k": 5,
    "OBJLEN k $['o','n','o']": [5, None, 5],
    "OBJLEN k x": None,
    "OBJLEN missing": None,
    "OBJKEYS k": [b"n", b"s", b"t", b"a", b"o"],
    "OBJKEYS k $['n','o']": [None, [b"n", b"s", b"t", b"a", b"z"]],
    "OBJKEYS k x": None,
    "OBJKEYS missing": None,
    "ARRINDEX k a 2": 1,
    "ARRINDEX k a true": -1,
    "ARRINDEX k a 1.0": -1,
    "ARRINDEX k a 1 1": -1,
    "ARRINDEX k a 3 -1": 2,
    "ARRINDEX k a 3 0 0": 2,
    "ARRINDEX k a 3 0 -1": -1,
    "ARRINDEX k a 3 -99 99": 2,
    "ARRINDEX k $..a 3": [2, -1],
    "ARRINDEX k $.n 1": [None],
    "RESP k a": [Simple(b"["), 1, 2, 3],
    "RESP k $.o": [[Simple(b"{"), b"n", 2.5, b"s", b"ab", b"t", Simple(b"false"), b"a", [Simple(b"[")], b"z", None]],
    "RESP missing": None,
    "DEBUG MEMORY k": len(TEXT),
    "DEBUG MEMORY k $..a": [7, 2],
    "DEBUG MEMORY missing": 0,
    "DEBUG MEMORY missing $": [],
}

# Each command, its reply, and the members of the document that it changes.
WRITES: dict[str, tuple[Any, dict[str, Any]]] = {
    "SET k $.n [0]": (OK, {"n": [0]}),
    "SET k n 0 xx": (OK, {"n": 0}),
    "SET k $.n 0 NX": (None, {}),
    "SET k $.x 0 NX": (OK, {"x": 0}),
    "SET k $.x 0 XX": (None, {}),
    "SET k $.x.y 0": (None, {}),
    "SET k $.n.y 0": (None, {}),
    "SET k $ 0 NX": (None, {}),
    "SET missing $ 0 XX": (None, {}),
    "SET missing $.n 0 XX": (None, {}),
    "SET k $.a[-1] 0": (OK, {"a": [1, 2, 0]}),
    "SET k $.a[?(@>1)] 0": (OK, {"a": [1, 0, 0]}),
    "SET k $..* 0": (OK, dict.fromkeys(DOCUMENT, 0)),
    'MSET k $.x {} k $.x.y [1] k x.y[0] 2 k n "v"': (OK, {"n": "v", "x": {"y": [2]}}),
    'MERGE k $ {"n":null,"q":null,"a":[null],"x":{"y":null},"o":{"z":1}}': (
        OK, {"n": GONE, "a": [None], "x": {}, "o": INNER | {"z": 1}}),
    'MERGE k $.n {"x":1,"y":null}': (OK, {"n": {"x": 1}}),
    'MERGE k $.x {"y":null}': (OK, {"x": {"y": None}}),
    "MERGE k $.o 1": (OK, {"o": 1}),
    "MERGE k $..* 0": (OK, dict.fromkeys(DOCUMENT, 0)),
    "MERGE k $.x.y 1": (None, {}),
    "DEL k $..n": (2, {"n": GONE, "o": edited({"n": GONE}, INNER)}),
    "DEL k $.a[0,2,0]": (2, {"a": [2]}),
    "DEL k $.x": (0, {}),
    "DEL missing": (0, {}),
    "FORGET k o": (1, {"o": GONE}),
    "CLEAR k $.*": (3, {"n": 0, "a": [], "o": {}}),
    "CLEAR k $.o.*": (1, {"o": INNER | {"n": 0}}),
    "CLEAR k": (1, dict.fromkeys(DOCUMENT, GONE)),
    "CLEAR k s": (0, {}),
    "NUMINCRBY k n 2": ((b"3", [3]), {"n": 3}),
    "NUMINCRBY k n 2.0": ((b"3.0", [3.0]), {"n": 3.0}),
    "NUMINCRBY k n 9223372036854775807": ((b"9223372036854775808", [2.0**63]), {"n": 2**63}),
    "NUMINCRBY k ..n 1": ((b"3.5", [2, 3.5]), {"n": 2, "o": INNER | {"n": 3.5}}),
    "NUMINCRBY k $['n','t','n'] 1": ((b"[2,null,2]", [2, None, 2]), {"n": 2}),
    "NUMINCRBY k $.x 1": ((b"[]", []), {}),
    "NUMINCRBY k s 1": ((errors.generic(f"{NO_PATH} or does not contains a number"), [None]), {}),
    "NUMMULTBY k $..n -2": ((b"[-2,-5.0]", [-2, -5.0]), {"n": -2, "o": INNER | {"n": -5.0}}),
    "NUMPOWBY k $..n 2": ((b"[1,6.25]", [1, 6.25]), {"o": INNER | {"n": 6.25}}),
    "NUMPOWBY k a[2] 39": ((b"%d" % 3**39, [3**39]), {"a": [1, 2, 3**39]}),
    "NUMPOWBY k a[1] -1": ((b"0.5", [0.5]), {"a": [1, 0.5, 3]}),
    "TOGGLE k t": (b"false", {"t": False}),
    "TOGGLE k $..t": ([0, 1], {"t": False, "o": INNER | {"t": True}}),
    "TOGGLE k $.n": ([None], {}),
    'STRAPPEND k s "é"': (4, {"s": "éé"}),
    r'STRAPPEND k $.o["s","n"] "\n"': ([3, None], {"o": INNER | {"s": "ab\n"}}),
    "ARRAPPEND k a [] null": (5, {"a": [1, 2, 3, [], None]}),
    "ARRAPPEND k $..a 0": ([4, 1], {"a": [1, 2, 3, 0], "o": INNER | {"a": [0]}}),
    "ARRAPPEND k $.n 0": ([None], {}),
    "ARRINSERT k a -1 8 9": (5, {"a": [1, 2, 8, 9, 3]}),
    "ARRINSERT k $.a 3 9": ([4], {"a": [1, 2, 3, 9]}),
    "ARRPOP k a": (b"3", {"a": [1, 2]}),
    "ARRPOP k a 99": (b"3", {"a": [1, 2]}),
    "ARRPOP k $..a -99": ([b"1", None], {"a": [2, 3]}),
    "ARRPOP k o.a": (None, {}),
    "ARRPOP k $.n": ([None], {}),
    "ARRTRIM k a 1 1": (1, {"a": [2]}),
    "ARRTRIM k a -2 99": (2, {"a": [2, 3]}),
    "ARRTRIM k a 2 1": (0, {"a": []}),
    "ARRTRIM k $..a 3 9": ([0, 0], {"a": []}),
}  # fmt: skip

# A part of each error's text, and the commands that get it.
ERRORS = {
    NO_PATH: "GET k x | GET k n x | STRLEN k x | ARRLEN k x | ARRINDEX k x 1 | ARRINDEX missing $ 1 | RESP k x"
    " | DEBUG MEMORY k x | MSET k n 0 k x.y 0",
    NO_KEY: "STRLEN missing $ | ARRLEN missing $ | OBJKEYS missing $ | CLEAR missing | NUMINCRBY missing $ 1"
    ' | TOGGLE missing $ | STRAPPEND missing "a" | ARRAPPEND missing $ 1 | ARRPOP missing | ARRTRIM missing $ 0 0',
    "not an array": "ARRLEN k n | ARRAPPEND k n 1 | ARRINSERT k x 0 1 | ARRPOP k | ARRTRIM k n 0 0",
    "not an object": "OBJKEYS k n | OBJLEN missing $",
    "not a string": 'STRAPPEND k "a"',
    "not a bool": "TOGGLE k n",
    "wrong type of path value": "STRLEN k n | OBJLEN k n | ARRINDEX k n 1 | STRAPPEND k $..s 1",
    "must be created at the root": "SET missing $.a 1 | MERGE missing a 1 | MSET k n 0 missing a 1",
    "wrong static path": "SET k $..x 1 | MERGE k $.*.x 1",
    "array index out of range": "SET k $.a[3] 1",
    "index out of bounds": "ARRINSERT k $..a 1 0 | ARRINSERT k a -4 0",
    "bad input number": 'NUMINCRBY k n "1" | NUMMULTBY k n true',
    "numeric overflow": "NUMINCRBY k n 18446744073709551615 | NUMMULTBY k $.a[*] -4000000000000000000",
    "result is not a number": "NUMMULTBY k $..n 1e308 | NUMPOWBY k $.a[*] 9000000000000000000",
    "not an integer": "ARRINSERT k a x 1 | ARRPOP k a x | ARRTRIM k a 0 x | ARRINDEX k a 1 x",
    "invalid JSON": "SET k $ { | SET missing $ x | MSET missing $ 1 k n x | MERGE k $ x | ARRAPPEND k a 1 x"
    " | NUMINCRBY k n x | STRAPPEND k s x | ARRINDEX k a x",
    "invalid path": "GET k $[ | GET missing $[ | MGET k $[ | SET k $[ 1 | MSET k n 0 k $[ 1 | DEL k $[",
    "syntax error": "SET k $ 1 NX XX | SET k $ 1 EX",
    "is not supported by respkv": "SET k $ 1 FPHA FP16 | SET k $ 1 FORMAT JSON | GET k FORMAT EXPAND"
    " | ARRPOP k FORMAT EXPAND $.a",
    ARITY: "GET k INDENT | MSET k n 0 k | DEL k n s | TYPE k n s | ARRPOP k a 0 0 | ARRINDEX k a 1 0 0 0"
    ' | STRAPPEND k s "a" "b" | DEBUG MEMORY k n s | MERGE k $ 1 NX',
    "Operation against a key": "GET text | GET text $.a | SET text $ 1 | SET text a 1 | MSET k n 0 text $ 1"
    " | MERGE text $ 1 | DEL text | TYPE text | CLEAR text | ARRAPPEND text $ 1 | DEBUG MEMORY text",
}


def test_every_command_has_a_case() -> None:
    covered = {f"json.{line.split()[0].lower()}" for line in (*READS, *WRITES)}
    assert covered == {spec.name.partition("|")[0] for spec in all_specs() if spec.group == "json"}


def test_the_replies_of_reads(shard: OneShard) -> None:
    for line, expected in READS.items():
        assert_reply(shard(f"JSON.{line}"), expected)
    assert [line.split()[0] for line in shard("JSON.DEBUG HELP")] == [b"MEMORY", b"HELP"]


@pytest.mark.parametrize("line", WRITES)
def test_the_reply_effect_and_event_of_a_write(shard: OneShard, line: str) -> None:
    expected, changes = WRITES[line]
    shard("EXPIRE k 100")
    observer = observe(shard)
    assert_reply(shard(f"JSON.{line}"), expected)
    assert (shard("JSON.GET k"), shard("TTL k"), shard("DBSIZE")) == (serialize(edited(changes)), 100, 2)
    event = b"json." + line.split(maxsplit=1)[0].lower().replace("forget", "del").encode()
    assert observer.events == ([(MODULE, event, b"k")] if changes else [])


@pytest.mark.parametrize("message", ERRORS)
def test_an_error_changes_nothing(shard: OneShard, message: str) -> None:
    observer = observe(shard)
    for line in ERRORS[message].split(" | "):
        reply = shard(f"JSON.{line}")
        assert isinstance(reply, RespError), line
        assert message in reply.text, line
        assert (shard("JSON.GET k"), shard("GET text"), shard("DBSIZE"), observer.events) == (TEXT, b"1", 2, []), line


@pytest.mark.parametrize("command", ["SET", "MSET", "MERGE"])
@pytest.mark.parametrize("text", [b"null", b"{}", b"0", b'""'])
def test_any_value_can_be_the_root_and_keeps_the_expiry(shard: OneShard, command: str, text: bytes) -> None:
    observer = observe(shard)
    assert shard(f"JSON.{command} new . [1]") == OK
    shard("EXPIRE new 100")
    assert shard(f"JSON.{command} new $ {text.decode()}") == OK
    assert (shard("JSON.GET new"), shard("TTL new")) == (text, 100)
    assert observer.events == [(MODULE, f"json.{command.lower()}".encode(), b"new")] * 2


@pytest.mark.parametrize(("path", "count"), [("", 1), ("$", 1), (".", 1), ("$.*", 5), ("$..*", 5)])
def test_deleting_the_root_or_all_its_children_deletes_the_key(shard: OneShard, path: str, count: int) -> None:
    observer = observe(shard)
    assert (shard(f"JSON.DEL k {path}"), shard("EXISTS k")) == (count, 0)
    assert observer.events == [(MODULE, b"json.del", b"k")]


@pytest.mark.parametrize(
    ("line", "reply", "text"),
    [
        ("ARRINSERT k $..* 0 0", [3, 2, 2, None, None], b"[[0,[0,1],[0,2]]]"),
        ("ARRTRIM k $..* 1 1", [1, 0, 0, None, None], b"[[[]]]"),
        ("ARRPOP k $..* 0", [b"[1]", b"1", b"2", None, None], b"[[[]]]"),
        ("DEL k $[0]..[0]", 2, b"[[[]]]"),
    ],
)
def test_a_change_to_an_array_does_not_move_the_matches_inside_it(
    shard: OneShard, line: str, reply: Any, text: bytes
) -> None:
    shard("JSON.SET k $ [[[1],[2]]]")
    assert (shard(f"JSON.{line}"), shard("JSON.GET k")) == (reply, text)


@pytest.mark.parametrize("line", ["SET k $..a [[]]", "MERGE k $..a [[]]", "ARRINSERT k $..a 0 []"])
def test_a_value_that_is_written_to_several_matches_is_not_shared(shard: OneShard, line: str) -> None:
    shard(f"JSON.{line}")
    shard("JSON.ARRAPPEND k a[0] 1")
    assert shard("JSON.GET k $..a[0]") == b"[[1],[]]"


@pytest.mark.parametrize(
    "line", ["SET k $.o.x %b", "MSET k $.o.x %b", 'MERGE k $.o {"x":%b}', "ARRAPPEND k $.a %b", "ARRINSERT k a 0 %b"]
)
def test_a_write_cannot_exceed_the_limit_on_depth(shard: OneShard, line: str) -> None:
    deepest = b"[" * (DEPTH_MAX - 2) + b"]" * (DEPTH_MAX - 2)
    assert "recursion limit exceeded" in shard(b"JSON." + line.encode() % (b"[%b]" % deepest)).text
    assert shard("JSON.GET k") == TEXT
    assert not isinstance(shard(b"JSON." + line.encode() % deepest), RespError)
    assert parse(shard("JSON.GET k"))
    assert encode(shard("JSON.RESP k"), 3)


@pytest.mark.parametrize("line", [b"JSON.ARRAPPEND k $ ", b"JSON.ARRINSERT k $ 0 "])
def test_an_array_at_the_root_counts_toward_the_limit_on_depth(shard: OneShard, line: bytes) -> None:
    deepest = b"[" * (DEPTH_MAX - 1) + b"]" * (DEPTH_MAX - 1)
    shard("JSON.SET k $ []")
    assert shard(line + deepest) == [1]
    refusal = shard(line + b"[%b]" % deepest)
    assert shard([b"RESTORE", b"copy", b"0", shard("DUMP k")]) == OK
    assert "recursion limit exceeded" in refusal.text


def test_many_elements_of_one_array_are_deleted_in_one_change(shard: OneShard) -> None:
    """Deleting them one by one takes quadratic time. The deletions inside the other elements must survive."""
    shard([b"JSON.SET", b"k", b"$", serialize([0, [0, [0, 1], {"a": 0, "b": 2}] * 1500, 3])])
    with patch.object(DocumentValue, "remove", autospec=True, side_effect=DocumentValue.remove) as remove:
        assert shard("JSON.DEL k $..[?(@==0)]") == 1 + 3 * 1500
    assert remove.call_count == 1 + 2 * 1500
    assert shard("JSON.GET k") == serialize([[[1], {"b": 2}] * 1500, 3])


@pytest.mark.slow
def test_a_write_cannot_exceed_the_limit_on_size(shard: OneShard) -> None:
    padding = b"x" * (DOCUMENT_BYTES_MAX - len(TEXT) - 1)
    assert shard([b"JSON.STRAPPEND", b"k", b"s", b'"%b"' % padding]) == len(padding) + 2
    for line in (
        "SET k n 100", "SET k x 1", "MSET new $ 1 k n 100", 'MERGE k $ {"x":1}', "NUMINCRBY k n 99", "ARRAPPEND k a 1",
        'STRAPPEND k $..s "x"',
    ):  # fmt: skip
        assert "would exceed the limit" in shard(f"JSON.{line}").text, line
    assert (shard("JSON.SET k n 10"), shard("EXISTS new")) == (OK, 0)
    assert len(shard("JSON.GET k")) == DOCUMENT_BYTES_MAX
    assert (shard("JSON.SET k n 11"), shard("JSON.ARRPOP k a")) == (OK, b"3")


@pytest.mark.parametrize("line", ["SET k $[*]", "MSET k $[*]", "MERGE k $[*]", "ARRAPPEND k $[*]"])
def test_a_write_to_many_matches_stops_at_the_limit_on_size(shard: OneShard, line: str) -> None:
    shard([b"JSON.SET", b"k", b"$", serialize([[]] * 1000)])
    with patch.object(plan, "DOCUMENT_BYTES_MAX", 10_000), patch.object(plan, "check_depth") as measured:
        assert "would exceed the limit" in shard(f'JSON.{line} "{"x" * 1000}"').text
    assert measured.call_count < 20


def test_later_matches_may_make_room_for_earlier_ones(shard: OneShard) -> None:
    shard([b"JSON.SET", b"k", b"$", serialize([0] * 8 + ["x" * 9900])])
    with patch.object(plan, "DOCUMENT_BYTES_MAX", 10_000):
        assert shard(f'JSON.SET k $[*] "{"x" * 1000}"') == OK


@pytest.mark.slow
def test_the_limit_on_size_applies_to_the_printed_value(shard: OneShard) -> None:
    text = b'[1e15,"%b"]' % (b"x" * (DOCUMENT_BYTES_MAX - 10))
    assert "would exceed the limit" in shard([b"JSON.SET", b"k", b"$", text]).text


@pytest.mark.slow
def test_the_work_of_a_write_is_limited(shard: OneShard) -> None:
    shard(b"JSON.SET k $ " + (text := serialize([0] * 1000)))
    with patch("respkv.documents.selectors.WORK_MAX", 100_000):
        assert "takes too long" in shard(b'JSON.SET k $[*] "%b"' % (b"x" * (1 << 20))).text
    assert shard("JSON.GET k") == text


@pytest.mark.slow
def test_a_reply_that_repeats_a_large_value_is_limited(shard: OneShard) -> None:
    shard(b'JSON.SET k $ ["%b"]' % (b"x" * (4 << 20)))
    repeated = f"$[{','.join('0' * 1000)}]"
    for line in (f"GET k {repeated}", f"RESP k {repeated}", "GET k " + " ".join(f"$[:{n}]" for n in range(99))):
        assert "the selected JSON exceeds" in shard(f"JSON.{line}").text


def test_the_reply_of_mget_is_limited(tmp_path: Path) -> None:
    shard = OneShard(tmp_path, tunables=Tunables(reply_bytes_max=1 << 16))
    with shard.engine:
        shard(b"JSON.SET k $ " + TEXT)
        assert shard("JSON.MGET " + "k " * 1000 + "$") == errors.reply_too_large(1 << 16)


@pytest.mark.parametrize(
    "line", ["SET k $[*] 1", "MERGE k $[*] 1", "DEL k $[1:]", "NUMINCRBY k $[*] 1", "ARRINDEX k $ 1", "RESP k"]
)
def test_a_long_command_can_be_suspended(shard: OneShard, line: str, monkeypatch: pytest.MonkeyPatch) -> None:
    shard(b"JSON.SET k $ " + serialize([0] * 8000))
    monkeypatch.setattr(shard.db.suspender, "check", check := Mock())
    shard(f"JSON.{line}")
    assert check.call_count >= 4


def test_parsing_a_large_value_is_announced(shard: OneShard, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shard.db.suspender, "before_slow_step", announce := Mock())
    shard("JSON.SET k $ 1")
    assert not announce.called
    shard([b"JSON.SET", b"k", b"$", b"1".ljust(4 << 20)])
    assert announce.called
