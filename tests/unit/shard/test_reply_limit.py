"""A reply over the size limit is refused, and its command is not applied. The limit is scaled down to 100 kB here."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from respkv.commands.keys.transfer import payload_of
from respkv.constants.tunables import Tunables
from respkv.replies.reply import OK, ByProtocol, LargeBulk, OrderedSet, PairMap, Pairs, RespError
from respkv.replies.reply_limit import (
    CLIENT_BYTES_MAX,
    ELEMENT_BYTES,
    LARGE_REPLY_BYTES,
    backlog_full,
    size_of,
    too_large,
)
from respkv.shard.pipeline.batching.backlog import Backlog, ReplyBudget
from respkv.shard.pipeline.batching.batcher import ClientBatch
from respkv.shard.pipeline.callers import Caller
from respkv.shard.protocol.runs import Ops
from respkv.shard.state.executor import CommandAborted
from tests.support.one_leader import Leader, leading, ops, transaction
from tests.support.one_shard import OneShard

LIMIT = 100_000
TUNABLES = Tunables(reply_bytes_max=LIMIT)
TOO_LARGE = too_large(TUNABLES)
VALUE = "v" * 10_000
TEXTS = [f"{number:02}{VALUE}" for number in range(20)]
FILL = [
    f"SET string {VALUE}",
    f"SADD one {VALUE}",
    f"HSET field f {VALUE}",
    f"ZADD member 1 {VALUE}",
    f"XADD entry 1 f {VALUE}",
    "XGROUP CREATE entry g 0",
    "XREADGROUP GROUP g c STREAMS entry >",
    "RPUSH names" + " string" * 20,
    *[f"RPUSH list {text}" for text in TEXTS],
    *[f"SADD set {text}" for text in TEXTS],
    *[f"HSET hash {text[:2]} {text}" for text in TEXTS],
    *[f"GEOADD zset 1 1 {text}" for text in TEXTS],
    *[f"XADD stream * f {text}" for text in TEXTS],
    *[f"SET {text} 1" for text in TEXTS],
    "XGROUP CREATE stream g 0",
]
FIELDS = " ".join(text[:2] for text in TEXTS)
METERED_READS = [
    "MGET" + " string" * 20,
    "HMGET field" + " f" * 20,
    "HRANDFIELD field -20 WITHVALUES",
    "SRANDMEMBER one -20",
    "ZRANDMEMBER member -20 WITHSCORES",
    "SORT_RO names BY nosort GET *",
    "SORT_RO one ALPHA" + " GET #" * 20,
    "XREAD STREAMS" + " entry" * 20 + " 0" * 20,
    "LRANGE list 0 -1",
    "SMEMBERS set",
    "SSCAN set 0 COUNT 100",
    "HGETALL hash",
    "HVALS hash",
    "ZRANGE zset 0 -1 WITHSCORES",
    "XRANGE stream - +",
    "XINFO STREAM stream FULL COUNT 0",
    "SUNION set one",
    "SINTER set set",
    "SDIFF set one",
    "ZUNION 1 zset",
    "ZINTER 1 zset",
    "ZDIFF 2 zset member",
    "SORT_RO set ALPHA LIMIT 0 1",
    "GEOSEARCH zset FROMLONLAT 1 1 BYRADIUS 1 km",
    *[f"DUMP {key}" for key in ("list", "set", "hash", "zset", "stream")],
]
READS = [
    *METERED_READS,
    "MGET" + " string" * 2000,
    "KEYS *",
]
WRITES = [
    "LPOP list 20",
    "LMPOP 1 list RIGHT COUNT 20",
    "SPOP set 15",
    "SPOP set 20",
    "ZPOPMIN zset 20",
    f"HGETDEL hash FIELDS 20 {FIELDS}",
    "HGETEX field EX 1 FIELDS 20" + " f" * 20,
    "XREADGROUP GROUP g c STREAMS stream >",
    "XREADGROUP GROUP g c STREAMS" + " entry" * 20 + " 0" * 20,
    "XCLAIM entry g other 0" + " 1" * 20,
    "SORT names BY nosort GET * STORE list",
    "SUNIONSTORE list set one",
    "ZUNIONSTORE list 1 zset",
    "EVAL redis.call('del','string');return(#redis.call('lpop','list',20)) 0",
    "EVAL redis.pcall('spop','set',20);return(1) 0",
    "EVAL redis.call('del','string');return{('x'):rep(200000)} 0",
]


def short(line: str) -> str:
    return line[:40]


@pytest.fixture
def leader(tmp_path: Path) -> Iterator[Leader]:
    leader = Leader(tmp_path, tunables=TUNABLES)
    assert RespError not in map(type, leader(*FILL))
    yield leader
    leader.engine.close()


def test_every_kind_of_reply_is_measured() -> None:
    text = b"x" * 5000
    kinds: list[Any] = [text, [[text]], {b"": text}, OrderedSet([text]), Pairs([(text, 1.0)]), LargeBulk(5000, [])]
    for reply in (*kinds, PairMap([(b"", [[b"", [text]]])]), ByProtocol(text, [text]), [ByProtocol(text, text)]):
        assert 5000 <= size_of(reply) < 5300
    assert size_of([None] * LIMIT) > LIMIT
    mixed = [text, None, 7, 1.5, True]
    assert size_of(mixed * 4) == 4 * size_of(mixed)  # a long array is measured in another way


def test_a_read_is_refused_outside_and_inside_a_run(leader: Leader) -> None:
    for line in READS:
        assert leader.read(line.encode().split()) == TOO_LARGE, short(line)
        assert leader("INCR n", line, "DEL n") == [1, TOO_LARGE, 1], short(line)


def test_commands_stop_loading_values_at_the_limit(tmp_path: Path) -> None:
    run = OneShard(tmp_path, tunables=TUNABLES)  # calls the commands without the shard's check of the finished reply
    for line in FILL:
        run(line)
    for line in METERED_READS[1:]:
        assert run(line) == TOO_LARGE, short(line)
    with run.batch():
        assert run(METERED_READS[0]) == TOO_LARGE


def test_members_that_several_sources_share_count_once(leader: Leader) -> None:
    assert leader("ZUNION 20" + " member" * 20, "SUNIONSTORE copy" + " one" * 20) == [[VALUE.encode()], 1]


def test_export_serializes_a_collection_that_is_too_large_for_dump(leader: Leader) -> None:
    assert payload_of(leader.machine.db, b"list")


@pytest.mark.parametrize("line", WRITES, ids=short)
def test_a_write_is_rolled_back(leader: Leader, line: str) -> None:
    before = leader.digest()
    with pytest.raises(CommandAborted) as ended:
        leader("INCR n", line)
    assert (ended.value.position, ended.value.reply) == (1, TOO_LARGE)
    assert leader.digest() == before


def test_a_transaction_counts_as_one_reply(leader: Leader) -> None:
    reads = ["GET string"] * 20
    assert leader.exec([], *reads[:9]) == [VALUE.encode()] * 9
    assert leader.read(transaction([], *reads).commands[0]) == TOO_LARGE
    before = leader.digest()
    for wait_queues in ([*reads, "DEL string"], ["LPOP list"] * 20, ["DEL string", "LRANGE list 0 -1"]):
        with pytest.raises(CommandAborted):
            leader.exec([], *wait_queues)
    assert leader.digest() == before


def test_a_script_may_handle_a_refused_read(leader: Leader) -> None:
    [reply] = leader("EVAL redis.call('del','string');return(redis.pcall('srandmember','one',-20)) 0")
    assert reply == TOO_LARGE
    assert leader("EXISTS string") == [0]


def test_a_stream_entry_that_could_not_be_read_is_not_stored(leader: Leader) -> None:
    added, refused = leader(*["XADD new *" + f" f {VALUE}" * count for count in (9, 10)])
    assert refused.text.startswith("ERR entry exceeds maximum allowed size")
    assert [entry[0] for entry in leader.read([b"XRANGE", b"new", b"-", b"+"])] == [added]


class Sender(Caller):
    def __init__(self, name: str) -> None:
        super().__init__()
        self.name = name

    @property
    def client(self) -> str:
        return self.name


def batch_of(client: str, commands: Ops) -> ClientBatch:
    sender = Sender(client)
    return ClientBatch([commands], [(sender, token) for token in range(len(commands.commands))], [sender], 0, 0)


def test_each_client_has_its_own_budget_in_a_run(tmp_path: Path) -> None:
    """This uses the shipped limits, because a reply that repeats one member takes little memory."""
    member = b"m" * (CLIENT_BYTES_MAX // 1000)
    greedy, other = ops(*["SRANDMEMBER one -400"] * 4, "LPOP list"), ops("SRANDMEMBER one -900", "SET k v")
    budget = ReplyBudget([batch_of("greedy", greedy), batch_of("other", other)], Backlog())
    with leading(tmp_path) as leader:
        leader.apply(Ops([[b"SADD", b"one", member]]), ops("RPUSH list x"))
        replies = leader.commit(leader.machine.run(leader.now_ms, [greedy, other], admit=budget.admit))
        assert leader("LLEN list") == [1]
    # Lengths are compared, because a failed comparison of the replies would print gigabytes.
    lengths = [len(reply) if type(reply) is list else reply for reply in replies]
    assert lengths == [400, 400, backlog_full(), backlog_full(), backlog_full(), 900, OK]
    assert {*replies[0], *replies[1], *replies[5]} == {member}


def test_undelivered_replies_count_against_the_budget(leader: Leader, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Backlog, "undelivered_bytes", lambda self, client: CLIENT_BYTES_MAX)
    leader.put(b"string", bytes(LARGE_REPLY_BYTES + 1))
    commands = ops("INCR n", "GETDEL string")
    run = partial(leader.machine.run, admit=ReplyBudget([batch_of("slow", commands)], Backlog()).admit)
    with pytest.raises(CommandAborted) as ended:
        run(leader.now_ms, [commands])
    assert (ended.value.position, ended.value.reply) == (1, backlog_full())
    assert leader("STRLEN string") == [LARGE_REPLY_BYTES + 1]


def test_the_intersection_of_very_many_sets(tmp_path: Path) -> None:
    run = OneShard(tmp_path)
    run("SADD s 1")
    assert run([b"SINTER", *[b"s"] * 500_000]) == OrderedSet([b"1"])


@pytest.mark.parametrize("count", [1, 10, 5000])
def test_nested_arrays_are_measured_like_their_elements(count: int) -> None:
    entry = [b"1-1", [b"field", b"value", None, 7]]
    assert size_of([entry] * count) == count * (7 * ELEMENT_BYTES + len(b"1-1fieldvalue"))
