"""The stream commands: replies, effects and events. `tests/compat/test_streams.py` compares all of them with Redis."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from respkv.keyspace.events import STREAM, Observer
from respkv.replies.reply import NULL_ARRAY, OK, PairMap
from tests.support.one_shard import NOW_MS, OneShard

READ = "XREADGROUP GROUP g a STREAMS s >"


def entry(text: str, value: bytes = b"1") -> list[Any]:
    return [text.encode(), [b"f", value]]


def read(*ids: str, idle: tuple[int, ...] = ()) -> PairMap:
    """Builds an XREADGROUP reply. With CLAIM, each entry also has its `idle` time and delivery count."""
    return PairMap([(b"s", [[*entry(text), *idle] for text in ids])])


READ_AS_B = "XREADGROUP GROUP g b"
INVALID_ID = "ERR Invalid stream ID specified as stream command argument"
THREE_READ = [
    *[(f"XADD s {number} f 1", b"%d-0" % number) for number in (1, 2, 3, 4)], ("XGROUP CREATE s g 0", OK),
    ("XREADGROUP GROUP g a COUNT 3 STREAMS s >", read("1-0", "2-0", "3-0")),
]  # fmt: skip


SCRIPTS: dict[str, list[tuple[str, Any]]] = {
    "ids": [
        ("XADD s * f 1", b"%d-0" % NOW_MS), ("XADD s * f 1", b"%d-1" % NOW_MS),
        ("XADD s 5 f 1", "ERR The ID specified in XADD is equal or smaller than the target stream top item"),
        (f"XADD s {NOW_MS + 5}-* f 1", b"%d-0" % (NOW_MS + 5)), ("XADD s * f 1", b"%d-1" % (NOW_MS + 5)),
        ("XADD s 0-0 f 1", "ERR The ID specified in XADD must be greater than 0-0"), ("XLEN s", 4),
        ("XADD none NOMKSTREAM * f 1", None), ("EXISTS none", 0),
        ("XADD s * f", "ERR wrong number of arguments for 'xadd' command"),
    ],
    "ranges": [
        ("XADD s 1-1 f 1", b"1-1"), ("XADD s 1-2 f 1", b"1-2"), ("XADD s 3 f 1", b"3-0"),
        ("XRANGE s - +", [entry("1-1"), entry("1-2"), entry("3-0")]), ("XRANGE s 1 1", [entry("1-1"), entry("1-2")]),
        ("XRANGE s (1-1 +", [entry("1-2"), entry("3-0")]), ("XREVRANGE s + - COUNT 1", [entry("3-0")]),
        ("XRANGE none - +", []), ("XREAD COUNT 1 STREAMS s none 1-1 0", PairMap([(b"s", [entry("1-2")])])),
    ],
    "removing": [
        ("XADD s 1 f 1", b"1-0"), ("XADD s 2 f 1", b"2-0"), ("XADD s 3 f 1", b"3-0"), ("XDEL s 2 5", 1),
        ("XTRIM s MAXLEN 1", 1), ("XRANGE s - +", [entry("3-0")]), ("XADD s MAXLEN = 1 4 f 1", b"4-0"), ("XDEL s 4", 1),
        ("XLEN s", 0), ("EXISTS s", 1),
        ("XADD s 4 f 1", "ERR The ID specified in XADD is equal or smaller than the target stream top item"),
    ],
    "a group shares entries": [
        ("XGROUP CREATE s g $ MKSTREAM", OK), ("XADD s 1 f 1", b"1-0"), ("XADD s 2 f 1", b"2-0"),
        ("XREADGROUP GROUP g a COUNT 1 STREAMS s >", PairMap([(b"s", [entry("1-0")])])),
        ("XREADGROUP GROUP g b STREAMS s >", PairMap([(b"s", [entry("2-0")])])),
        ("XPENDING s g", [2, b"1-0", b"2-0", [[b"a", b"1"], [b"b", b"1"]]]), ("XACK s g 1-0 1-0 7", 1),
        ("XCLAIM s g a 0 2-0", [entry("2-0")]), ("XPENDING s g - + 9 a", [[b"2-0", b"a", 0, 2]]),
        ("XREADGROUP GROUP g a STREAMS s 0", PairMap([(b"s", [entry("2-0")])])),
        ("XGROUP DELCONSUMER s g a", 1), ("XGROUP DESTROY s g", 1), ("XGROUP DESTROY s g", 0),
    ],
    "deleting pending entries": [
        *THREE_READ, ("XDELEX s IDS 1 1", [1]),
        ("XPENDING s g - + 9 a", [[b"%d-0" % i, b"a", 0, 1] for i in (1, 2, 3)]),
        ("XDELEX s DELREF IDS 3 1 2 9", [-1, 1, -1]), ("XPENDING s g - + 9", [[b"3-0", b"a", 0, 1]]),
        ("XDELEX s ACKED IDS 3 3 4 1", [2, 2, -1]), ("XACK s g 3", 1), ("XDELEX s IDS 1 3 ACKED", [1]),
        ("XLEN s", 1), ("XDELEX none ACKED IDS 2 1 2", [-1, -1]),
        ("XDELEX s IDS 0 1", "ERR Number of IDs must be a positive integer"),
        ("XDELEX s IDS 2 1", "ERR The `numids` parameter must match the number of arguments"),
        ("XDELEX s ACKED ACKED IDS 1 1", "ERR syntax error"),
    ],
    "acknowledging and removing": [
        *THREE_READ, ("XGROUP CREATE s h 0", OK), ("XACKDEL s g IDS 2 1 4", [1, -1]), ("XLEN s", 3),
        ("XACKDEL s g ACKED IDS 1 2", [2]), ("XREADGROUP GROUP h b COUNT 1 STREAMS s >", read("2-0")),
        ("XACKDEL s h ACKED IDS 1 2", [1]), ("XREADGROUP GROUP h b COUNT 1 STREAMS s >", read("3-0")),
        ("XACKDEL s g DELREF IDS 1 3", [1]), ("XPENDING s h - + 9", []), ("XRANGE s - +", [entry("4-0")]),
        ("XACKDEL s none IDS 1 4", [-1]), ("XACKDEL none g IDS 1 4", [-1]),
    ],
    "trimming pending entries": [
        *THREE_READ, ("XACK s g 2", 1), ("XTRIM s MAXLEN 1 ACKED", 1), ("XTRIM s MINID 9 ACKED", 0),
        ("XRANGE s - +", [entry("1-0"), entry("3-0"), entry("4-0")]), ("XTRIM s DELREF MAXLEN 2", 1),
        ("XPENDING s g - + 9", [[b"3-0", b"a", 0, 1]]), ("XADD s DELREF MAXLEN 1 5 f 1", b"5-0"),
        ("XPENDING s g - + 9", []), ("XADD s ACKED KEEPREF 6 f 1", INVALID_ID),
        ("XTRIM s MAXLEN 1 ACKED DELREF", "ERR syntax error"),
    ],
    "claiming idle entries": [
        *THREE_READ, (f"{READ_AS_B} CLAIM 0 COUNT 2 STREAMS s >", read("1-0", "2-0", idle=(0, 1))),
        (f"{READ_AS_B} CLAIM 9 STREAMS s >", read("4-0", idle=(0, 0))),
        (f"{READ_AS_B} CLAIM 9 STREAMS s >", NULL_ARRAY),
        ("XPENDING s g", [4, b"1-0", b"4-0", [[b"a", b"1"], [b"b", b"3"]]]),
        (f"{READ_AS_B} CLAIM -1 STREAMS s >", "ERR min-idle-time must be a positive integer"),
        ("XREAD CLAIM 0 STREAMS s 0",
         "ERR The CLAIM option is only supported by XREADGROUP. You called XREAD instead."),
    ],
    "releasing pending entries": [
        *THREE_READ, ("XNACK s g SILENT IDS 1 1", 1), ("XNACK s g FAIL IDS 2 2 4", 1), ("XNACK s g FATAL IDS 1 3", 1),
        ("XPENDING s g - + 9", [[b"1-0", b"", -1, 0], [b"2-0", b"", -1, 1], [b"3-0", b"", -1, 2**63 - 1]]),
        ("XPENDING s g", [3, b"1-0", b"3-0", []]), ("XNACK s g FAIL IDS 1 4 FORCE RETRYCOUNT 7", 1),
        (f"{READ_AS_B} CLAIM 99999 COUNT 1 STREAMS s >", read("1-0", idle=(NOW_MS, 0))),
        ("XPENDING s g - + 9 b", [[b"1-0", b"b", 0, 1]]), ("XNACK s g FAIL IDS 1 9 FORCE", 0),
        ("XNACK s g OFTEN IDS 1 9", "ERR mode must be SILENT, FAIL, or FATAL"),
        ("XNACK s g FAIL IDS 1 1 2", "ERR Unrecognized XNACK option '2'"),
        ("XNACK s none FAIL IDS 1 1", "NOGROUP No such key 's' or consumer group 'none'"),
    ],
}  # fmt: skip


@pytest.mark.parametrize("name", SCRIPTS)
def test_replies(shard: OneShard, name: str) -> None:
    shard.check(SCRIPTS[name])


def test_idle_times_of_pending_entries(shard: OneShard) -> None:
    for line in ("XGROUP CREATE s g 0 MKSTREAM", "XADD s 1 f 1", READ):
        shard(line)
    shard.db.now_ms += 500
    assert shard("XPENDING s g IDLE 501 - + 9") == []
    assert shard("XPENDING s g IDLE 500 - + 9") == [[b"1-0", b"a", 500, 1]]
    assert shard("XAUTOCLAIM s g b 501 0") == [b"0-0", [], []]
    assert shard("XAUTOCLAIM s g b 500 0") == [b"0-0", [entry("1-0")], []]
    assert shard("XPENDING s g - + 9") == [[b"1-0", b"b", 0, 2]]


def test_keyspace_events(shard: OneShard) -> None:
    observer = shard.db.observer = Observer()
    observer.event_mask = STREAM
    for line in ("XADD s 1 f 1", "XADD s MAXLEN 1 2 f 1", "XGROUP CREATE s g 0", READ, "XDEL s 2", "XSETID s 9"):
        shard(line)
    events = b"xadd xadd xtrim xgroup-create xgroup-createconsumer xdel xsetid".split()
    assert [event for _, event, _ in observer.events] == events


def test_lag_does_not_count_trimmed_entries(tmp_path: Path) -> None:
    run, read = OneShard(tmp_path), "XREADGROUP GROUP g c COUNT 1 STREAMS s >"
    for line in (*["XADD s * a 1"] * 5, "XGROUP CREATE s g 0", read, "XTRIM s MAXLEN 1"):
        run(line)
    assert run("XINFO GROUPS s")[0][b"lag"] == 1
    run(read)
    assert run("XINFO GROUPS s")[0][b"lag"] == 0
