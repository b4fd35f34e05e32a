"""Each `@command(reads=...)` matches what its command reads, and a bug in a lookup is reported but does no harm."""

from contextlib import contextmanager
from dataclasses import replace

import pytest

from respkv.commands.core.reads import ALL_ITEMS, NO_VALUE, ItemRanges, NoValue
from respkv.commands.core.table import COMMANDS, all_specs, command, resolve
from respkv.constants.tunables import Tunables
from respkv.keyspace.db import Db
from respkv.keyspace.prefetch import Prefetch
from respkv.shard.protocol.cross_shard import STEP_OP
from respkv.shard.state.prefetching import Prefetcher
from respkv.storage.record import Record
from tests.sim import cold
from tests.sim.cluster import Sim
from tests.support.type_samples import UNKNOWN_TYPE

MEMBERS = " ".join(map(str, range(300)))
PAIRS = " ".join(f"{number} {number}" for number in range(300))
FAR = 4_000_000_000
FILL = {
    "short": ["SET short 1"],
    "long": ["SETRANGE long 2000000 x"],
    "hash": [f"HSET hash {PAIRS}"],
    "set": [f"SADD set x {MEMBERS}"],
    "zset": [f"ZADD zset {PAIRS}"],
    "list": [f"RPUSH list {MEMBERS}"],
    "stream": [*(f"XADD stream {number + 1} a b" for number in range(100)), "XGROUP CREATE stream g 99"],
    "filter": [f"BF.INSERT filter CAPACITY 300000 ITEMS {MEMBERS}"],
}
# Under each key, the names of commands and their arguments. They run in order.
EXAMPLES = {
    "short": {
        "EXPIRE PEXPIRE EXPIREAT PEXPIREAT": f"short {FAR}000",
        "EXISTS TOUCH TTL PTTL EXPIRETIME PEXPIRETIME PERSIST DEL UNLINK": "short",
        "SET SETNX MSET MSETNX": "short 2",
        "SET": "short 2 GET",
        "SETEX PSETEX": "short 99999 2",
        "MSETEX": "1 short 2",
        "RESTORE": "short 0 payload REPLACE",
    },
    "long": {
        "TYPE STRLEN": "long",
        "GETBIT": "long 8000000",
        "GETRANGE SUBSTR": "long 1000000 1000001",
        "BITFIELD BITFIELD_RO": "long GET u8 #500000 GET i5 12000000",
        "BITCOUNT": "long 1 0",
        "BITPOS": "long 1 1 0",
        "SETBIT": "long 8000000 1",
        "SETRANGE": "long 500000 x",
        "APPEND": "long x",
    },
    "hash": {
        "HGETALL HKEYS HVALS DUMP": "hash",
        "COPY": "hash new",
        "HGET HEXISTS HSTRLEN": "hash 50",
        "HSETNX HINCRBY HINCRBYFLOAT": "hash 50 1",
        "HSET HMSET": "hash 50 a 200 b",
        "HMGET HDEL": "hash 50 200",
        "HEXPIRE HPEXPIRE HEXPIREAT HPEXPIREAT": f"hash {FAR} FIELDS 2 50 200",
        "HTTL HPTTL HEXPIRETIME HPEXPIRETIME HPERSIST HGETDEL": "hash FIELDS 2 60 210",
    },
    "set": {
        "SMEMBERS SUNION": "set",
        "SUNIONSTORE": "new set",
        "SISMEMBER": "set 50",
        "SMISMEMBER SREM SADD": "set 50 200",
        "SMOVE": "set other 50",
    },
    "zset": {
        "ZUNION": "1 zset",
        "ZUNIONSTORE": "new 1 zset",
        "ZRANGE ZREVRANGE": "zset 40 -240 WITHSCORES",
        "ZSCORE ZRANK ZREVRANK": "zset 50",
        "ZMSCORE GEOPOS GEOHASH ZREM": "zset 50 200",
        "ZADD": "zset XX CH 250 70",
        "ZINCRBY": "zset 100 90",
        "ZPOPMIN ZPOPMAX": "zset",
        "BZPOPMIN BZPOPMAX": "zset 0",
    },
    "list": {
        "SORT SORT_RO": "list LIMIT 0 5 ALPHA",
        "SORT": "list BY nosort LIMIT 40 20",
        "SORT_RO": "list BY nosort LIMIT 40 20 DESC",
        "LPOP RPOP": "list",
        "LRANGE": "list 40 -240",
        "BLPOP BRPOP LPUSH LPUSHX RPUSH RPUSHX": "list 0",
        "LMOVE": "list list LEFT RIGHT",
        "BLMOVE": "list list RIGHT LEFT 0",
        "RPOPLPUSH": "list list",
        "BRPOPLPUSH": "list list 0",
        "LMPOP": "1 list LEFT",
        "BLMPOP": "0 1 list RIGHT",
    },
    "stream": {"XRANGE": "stream - +", "XREADGROUP": "GROUP g c NOACK STREAMS stream >", "XADD": "stream * a b"},
    "filter": {"BF.EXISTS BF.ADD": "filter a", "BF.MEXISTS BF.MADD": "filter 5 b", "BF.INSERT": "filter ITEMS 5 c"},
}
# These also read two pages of a second tree, which only the data identifies.
PARTLY_PREDICTED = (b"ZRANK", b"ZREVRANK", b"ZPOPMIN", b"ZPOPMAX", b"BZPOPMIN", b"BZPOPMAX", b"XREADGROUP")
each_key = pytest.mark.parametrize(
    "key", [key if key == "stream" else pytest.param(key, marks=pytest.mark.slow) for key in EXAMPLES]
)


def examples(key):
    return [f"{name} {rest}".encode().split() for names, rest in EXAMPLES[key].items() for name in names.split()]


@contextmanager
def filled(*keys, nodes=1):
    with Sim(nodes=nodes, shards=1, segment_bytes=8 << 20, tunables=Tunables(page_items_max=16)) as sim:
        sim.connect("a").pipeline(*(line for key in keys for line in FILL[key]))
        cold.evict(sim)
        sim.call("a", "GETBIT long 0")  # a large value is read in parts only once it has been verified
        yield sim


def prefetch(sim, *commands):
    fetch = sim.act("a", lambda: Prefetcher(sim.handle("a").state).commands(commands))
    sim.run_until(lambda: fetch.is_done)


def prefetched_bytes(sim, args):
    cold.evict(sim, page_bytes=4096 if b"long" in args else 1)
    prefetch(sim, args)
    return cold.counts(sim, "a").size_bytes


def test_every_declaration_has_an_example():
    named = {resolve(args).name for key in EXAMPLES for args in examples(key)}
    assert named == {spec.name for spec in all_specs() if spec.reads is not None}


def test_a_subcommand_cannot_declare_reads():
    with pytest.raises(ValueError, match="cannot declare reads"):
        command("OBJECT|NEW", arity=3, reads=NO_VALUE, group="generic", since="7.4.0", summary="")


@each_key
def test_a_prefetch_fetches_what_the_command_reads_and_little_else(key):
    with filled(key) as sim:
        whole_bytes = prefetched_bytes(sim, [b"DUMP", key.encode()])
        for args in examples(key):
            reads = resolve(args).reads
            if isinstance(reads, NoValue):
                sim.call("a", "SET short 1 EX 9999")
                args[:] = [sim.call("a", "DUMP short") if word == b"payload" else word for word in args]
            size_bytes = prefetched_bytes(sim, args)
            requests_max = cold.counts(sim, "a").requests + 2 * (args[0] in PARTLY_PREDICTED)
            assert not isinstance(sim.call("a", args), Exception), args
            assert cold.counts(sim, "a").requests <= requests_max, args
            if b"nosort" in args or not (reads is ALL_ITEMS or args[-1] in (b"GET", b"+", b"ALPHA")):
                assert size_bytes < whole_bytes * 0.75, args


@each_key
def test_wrong_types_and_invalid_arguments_are_not_reported_as_bugs(key):
    with filled(*FILL) as sim:
        for args in examples(key):
            commands = [[other.encode() if word == key.encode() else word for word in args] for other in FILL]
            for at in range(1, len(args) + 1):
                commands.append(args[:at])
                commands += [[*args[:at], word, *args[at + 1 :]] for word in (b"", b"nan", b"-1", b"9" * 18)]
            prefetch(sim, *commands)
            assert not sim.events("prefetch_failed"), args


def test_a_value_of_an_unknown_type_is_not_reported_as_a_bug(monkeypatch):
    monkeypatch.setattr(Db, "copy", lambda db, *_: db.set_record(b"unknown", Record(UNKNOWN_TYPE, 0, b"\x80")))
    with filled("short") as sim:
        sim.call("a", "COPY short unknown")
        assert prefetched_bytes(sim, [b"HGET", b"unknown", b"field"])
        assert not sim.events("prefetch_failed")


def test_a_cross_shard_step_without_a_command_is_not_reported_as_a_bug():
    with filled("short") as sim:
        prefetch(sim, [STEP_OP, b"step"])
        assert not sim.events("prefetch_failed")


def test_a_follower_does_not_take_an_unknown_command_for_an_internal_operation():
    with filled("short", nodes=3) as sim:
        sim.wait_caught_up()
        cold.evict(sim)
        wire = sim.send("b", "READONLY", "GET short", [b"\0by"], cluster_view=True)
        assert (wire.reply(), wire.reply()) == (b"OK", b"1")
        assert "unknown command" in str(wire.reply())


def test_a_bug_in_a_declaration_fails_the_scenario_but_no_command(monkeypatch):
    broken = replace(COMMANDS[b"LPOP"], reads=ItemRanges(lambda args, _length: args.missing))
    for name in (b"LPOP", b"lpop"):
        monkeypatch.setitem(COMMANDS, name, broken)
    with pytest.raises(AssertionError, match="AttributeError"), filled("list", "short") as sim:  # noqa: PT012
        cold.evict(sim)
        replies = sim.connect("a").pipeline("LPOP list", "INCR short", "LPOP list")
    assert replies == [b"0", 2, b"1"]
    assert len(sim.events("prefetch_failed")) == 1


@pytest.mark.parametrize("broken", [lambda: 1, lambda: map(len, [1])], ids=["not iterable", "fails when iterated"])
def test_a_prefetch_continues_after_a_lookup_with_a_broken_result(broken):
    called = []
    with pytest.raises(AssertionError, match="TypeError"), filled("short") as sim:
        fetch = Prefetch(sim.handle("a").state.fetcher, [broken, lambda: called.append(True)])
    assert (fetch.is_done, called) == (True, [True])
