"""The effects of a run are invisible until its entry is applied, and then identical on all replicas."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from respkv.commands.core.table import COMMANDS
from respkv.keyspace.db import Db
from respkv.keyspace.events import EXPIRED, GENERIC, MISS, STRING, Event, Observer
from respkv.keyspace.usage import Frequency
from respkv.replies.reply import OK, RespError
from respkv.shard.protocol.cross_shard import VALIDATE_OP
from respkv.shard.protocol.runs import Ops
from respkv.shard.state.executor import CommandAborted, CommandHitCorruption
from respkv.shard.state.scripts import UNSTORED_BYTES_MAX
from tests.support.one_leader import Leader, corrupt_on_disk, leading, ops, puts


class RecordingObserver(Observer):
    """Records the events that it observes."""

    def __init__(self) -> None:
        super().__init__()
        self.received: list[Event] = []
        self.written: dict[bytes, bytes] = {}
        self.event_mask = GENERIC | STRING | EXPIRED | MISS

    def committed(self, term: int) -> None:
        self.received += self.events
        self.written |= self.writers
        self.clear()

    def missed(self, events: list[Event]) -> None:
        self.received += events


@pytest.fixture
def leader(tmp_path: Path) -> Iterator[Leader]:
    with leading(tmp_path / "leader") as leader:
        leader("SET n 1", "SET short abc", "SET soon 1 PX 1000", "SET gone 1 PX 5", "SET old 1")
        leader(f"SET long {'x' * 5000}")
        leader("GETBIT long 0")
        leader.now_ms += 50
        leader.machine.db.observer = RecordingObserver()
        leader.machine.db.usage = usage = Frequency()
        usage.log_factor = 0  # every access counts
        leader.machine.db.idle.note(b"old", leader.now_ms - 5000, leader.now_ms)
        yield leader


def seen(leader: Leader) -> dict[str, Any]:
    """Returns all observable state that a run can change."""
    machine, db = leader.machine, leader.machine.db
    observer, usage = machine.db.observer, db.usage
    assert isinstance(observer, RecordingObserver)
    assert isinstance(usage, Frequency)
    found = {
        "state": leader.digest()[:2],
        "counts": (machine.lookups.hits, machine.lookups.misses),
        "uses": [usage.count(key) for key in (b"n", b"short", b"old", b"new")],
        "idle": db.now_ms - db.idle.used_ms(b"old"),
        "raw": db.is_raw(b"short"),
        "long": db.string_part(b"long", 0, 9),
        "received": (observer.received.copy(), observer.written.copy()),
        "due": db.wait_for_engine().deadlines.due(db.now_ms + 10**6, 9),
        "versions": dict(machine.watches.watch_versions),
    }
    assert (observer.events, observer.writers) == ([], {})
    return found


CHANGES = ops(
    "GET n", "GET none", "INCR n", "APPEND short d", "SETRANGE long 3 abc", "TOUCH old", "SET new 1 PX 2000",
    "DEL gone", "PERSIST soon", "EXISTS new none",
)  # fmt: skip


def test_an_uncommitted_run_has_no_effect(leader: Leader) -> None:
    leader.watch(b"n", b"short")
    before = seen(leader)
    assert leader.run(CHANGES, puts(b"plain", b"1")).replies[:4] == [b"1", None, 2, 4]
    assert seen(leader) == before
    assert leader.run(ops("FLUSHALL", "SET n 5"), CHANGES).replies[4] == 6
    assert seen(leader) == before
    assert leader("GET n", "GETRANGE long 0 8") == [b"1", b"x" * 9]


def test_all_effects_of_a_run_appear_when_it_is_applied(leader: Leader) -> None:
    leader.watch(b"n", b"short")
    before = seen(leader)
    leader.apply(CHANGES, puts(b"plain", b"1"))
    after = seen(leader)
    assert [name for name in before if before[name] == after[name]] == []
    assert after["counts"] == (before["counts"][0] + 3, before["counts"][1] + 2)
    assert (after["idle"], after["raw"], after["long"], after["versions"]) == (0, True, b"xxxabcxxx", {})
    assert after["due"] == [b"new"]
    names = b" ".join(name for _, name, _ in after["received"][0])
    assert names == b"keymiss incrby append setrange set expire expired persist keymiss set"
    leader.machine.db.idle.note(b"old", leader.now_ms - 5000, leader.now_ms)
    leader("INCR old")
    assert seen(leader)["idle"] == 0


def test_replicas_append_the_records_of_the_leader_regardless_of_clocks_and_randomness(
    leader: Leader, tmp_path: Path
) -> None:
    with leading(tmp_path / "other", leader.entries) as other:
        other.now_ms = 0
        for step in range(30):
            leader.now_ms += 7
            leader(f"SET at{step} {step} PX {step}", "APPEND log x", f"SETBIT bits {step * 999} 1", "INCRBYFLOAT f 0.1")
            leader.apply(puts(b"plain", b"%d" % step), ops("RENAME plain moved", "COPY bits copy REPLACE"))
            if step == 20:
                leader("FLUSHALL", "SET n 1")
            if step % 4 == 0:
                other.follow()
                other.restart()
        other.follow()
        other.now_ms = leader.now_ms
        assert other.digest() == leader.digest()
        assert len(other.machine.db.keys) > 5


def test_a_bug_in_a_command_fails_only_that_command(leader: Leader, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the node stopped instead, each following leader would execute the command and stop too."""

    def faulty(db: Db, args: list[bytes], _context: Any) -> None:
        db.set_string(args[1], b"half done")
        raise AssertionError("a fault of ours")

    monkeypatch.setitem(COMMANDS, b"APPEND", replace(COMMANDS[b"APPEND"], fn=faulty))
    before = seen(leader)
    with pytest.raises(CommandAborted, match="internal error") as ended:
        leader.run(ops("INCR n"), puts(b"plain", b"1"), ops("GET n", "APPEND short x", "INCR n"))
    assert ended.value.position == 2
    assert seen(leader) == before
    assert leader("GET n", "GET plain", "GET short") == [b"1", None, b"abc"]


def test_corruption_identifies_its_command_and_leaves_no_effects(leader: Leader) -> None:
    value = b"to be damaged" * 9
    leader.put(b"bad", value)
    leader.restart()  # drops all in-memory state
    corrupt_on_disk(leader.engine, value)
    with pytest.raises(CommandHitCorruption, match="is corrupt") as raised:
        leader.run(ops("INCR n"), puts(b"plain", b"1"), ops("GET n", "APPEND bad x", "INCR n"))
    assert raised.value.position == 2
    assert leader("GET n", "GET plain", "SET bad again", "GET bad") == [b"1", None, OK, b"again"]


def test_a_string_that_is_set_again_in_the_same_entry_is_no_longer_raw(leader: Leader) -> None:
    result = leader.run(ops("SET k 1", "APPEND k 2", "OBJECT ENCODING k", "SET k 3 EX 9", "OBJECT ENCODING k"))
    assert leader.commit(result)[2::2] == [b"raw", b"int"]
    assert leader("OBJECT ENCODING k") == [b"int"]


def test_read_only_scripts_can_fill_their_cache_again_after_a_leader_change(leader: Leader) -> None:
    for number in range(3):
        script = (b"return %d" % number).ljust(UNSTORED_BYTES_MAX)
        assert leader.commit(leader.run(Ops([[b"EVAL_RO", script, b"0"]]))) == [number]
        leader.machine.reset_leader_state()


@pytest.mark.parametrize(("write", "is_valid"), [("SET other 2", 1), ("SET k 2", 0), ("FLUSHALL", 0)])
def test_a_validation_sees_the_earlier_writes_of_its_own_entry(leader: Leader, write: str, is_valid: int) -> None:
    leader("SET k 1")
    validation = [VALIDATE_OP, b"%d" % leader.machine.applied, b"%d" % leader.now_ms, b"k"]
    assert leader.apply(ops(write), Ops([validation]))[-1] == is_valid


def test_the_limit_on_the_size_of_all_libraries_is_inclusive(leader: Leader, monkeypatch: pytest.MonkeyPatch) -> None:
    code, libraries = b"#!lua name=a\nredis.register_function('f', function() end)", leader.machine.scripts.libraries
    monkeypatch.setattr("respkv.shard.state.libraries.BYTES_MAX", len(code))
    leader.machine.db.begin()
    with pytest.raises(RespError, match="all libraries together"):
        libraries.load(code + b" ", replace=False)
    assert libraries.load(code, replace=False) == b"a"
