"""Feeds the entries of in-process shards to a standby's mirror, sends its updates to a target, and compares the two."""

from __future__ import annotations

import random
from contextlib import ExitStack, closing
from types import SimpleNamespace

import hiredis

from respkv.admin.backup.lost_keys import LostKeys
from respkv.admin.backup.moments import Moment, ShardWrites
from respkv.admin.backup.restoring import RestoreScope
from respkv.admin.standby.mirror import Mirror, Update
from respkv.admin.standby.writes import all_writes, update_writes
from respkv.commands.core.context import Context
from respkv.commands.core.table import resolve
from respkv.commands.streams.stream_ids import parse_id
from respkv.constants.tunables import DEFAULT_TUNABLES
from respkv.keyspace.db import Db
from respkv.replies.reply import RespError
from tests.compat.targets import plain
from tests.support.engines import open_test_engine
from tests.support.fault_disk import FaultDisk
from tests.support.one_shard import NOW_MS

LATER_MS = 4_000_000_000_000  # also in the future of a real server
_READS = {b"string": "GET _", b"list": "LRANGE _ 0 -1", b"set": "SMEMBERS _", b"hash": "HGETALL _"}
_READS |= {b"zset": "ZRANGE _ 0 -1 WITHSCORES", b"stream": "XINFO STREAM _ FULL COUNT 0", b"ReJSON-RL": "JSON.GET _"}
_READS |= {b"MBbloom--": "DUMP _"}


def words(command):
    """Returns the arguments that a server receives for a line of words or a sequence of values."""
    reader = hiredis.Reader()
    reader.feed(hiredis.pack_command(tuple(command.split() if isinstance(command, str) else command)))
    return reader.gets()


class Shard:
    """Runs the commands of each call as one entry, which it passes to `on_entry`."""

    def __init__(self, engine, on_entry=lambda _columns: None):
        self.db, self.on_entry = Db(engine), on_entry
        self.db.now_ms, self._selected = NOW_MS, self.db

    def run(self, commands):
        self.db.begin()
        replies = [self._execute(args) for args in commands]
        changes = self.db.end()
        if (columns := changes.batch.columns()).keys:
            self.db.append(self.db.wait_for_engine().applied + 1, 1, self.db.now_ms, columns, changes)
            self.on_entry(columns)
        return replies

    def _execute(self, args):
        if args[0] == b"SELECT":
            self._selected = self.db.database(int(args[1]))
            return None
        try:
            return plain(resolve(args).fn(self._selected, args, Context(self.db.wait_for_engine().applied)))
        except RespError as error:
            return plain(error)


class Mirroring(ExitStack):
    """`sources` are the shards of the source. `target` has `run` like `Shard`, and is another one by default."""

    def __init__(self, path, target=None, *, tunables=DEFAULT_TUNABLES, engine=None, shards=1, pattern=None):
        super().__init__()
        path.mkdir(exist_ok=True)

        def opened(name, kind=None, tunables=DEFAULT_TUNABLES):
            return open_test_engine(path / name, kind, disk=FaultDisk(), tunables=tunables, segment_bytes=64 << 20)

        def shard(name, tunables, *on_entry):
            return Shard(self.enter_context(closing(opened(name, None, tunables))), *on_entry)

        self.sources = [shard(f"source{n}", tunables, lambda each, n=n: self.feed(n, each)) for n in range(shards)]
        self.target = target or shard("target", DEFAULT_TUNABLES)
        replay = SimpleNamespace(
            ahead_ms=lambda _shard, _engine: 0,
            lost_keys=LostKeys(),
            open_shards=lambda: [(n, opened(str(n), engine)) for n in range(shards)],
        )
        self.mirror = Mirror(replay, RestoreScope(pattern=pattern), self)

    def __call__(self, *commands, shard=0):
        return self.sources[shard].run(map(words, commands))[-1]

    def feed(self, shard, columns):
        moment = Moment(0, 0, [ShardWrites(shard, columns, frozenset(), is_handover=False)])
        if self.mirror.update.ends_before(moment):
            self.send()
        self.mirror.apply(moment)

    def send(self, *, is_repeated=False):
        """Ends the update as the follower does, and returns its commands."""
        if isinstance(self.target, Shard):
            self.target.db.now_ms = self.sources[0].db.now_ms
        needed = {(write.database, write.needs) for write in update_writes(self.mirror, ()) if write.needs}
        expired = {(db, key) for db, key in needed if not _ask(self.target, ("SELECT", db), ("EXISTS", key))}
        commands = self._apply(update_writes(self.mirror, expired))
        if is_repeated:
            self._apply(update_writes(self.mirror, None))
        self.mirror.update = Update()
        return commands

    def copy_all(self):
        _ask(self.target, "FLUSHALL")
        self._apply(all_writes(self.mirror))
        self.mirror.update = Update()

    def _apply(self, writes):
        commands = [words(each) for write in writes for each in (("SELECT", write.database), write.command)]
        for args, reply in zip(commands, self.target.run(commands), strict=True):
            assert not (isinstance(reply, tuple) and reply[0] == "-"), (args[:9], reply)
        return commands[1::2]

    def check(self):
        """Ends the update, and asserts that the target equals the source."""
        self.send()
        expected = {key: value for source in self.sources for key, value in contents(source).items()}
        found = contents(self.target)
        assert found.keys() == expected.keys()
        for key, value in found.items():
            assert value == expected[key], f"{key}: {value!r:.2000} is not {expected[key]!r:.2000}"


def _ask(server, *commands):
    return server.run(list(map(words, commands)))[-1]


def _named(reply):
    return dict(zip(reply[::2], reply[1::2], strict=True))


def contents(server):
    """Returns the type, expiry and value of each key of the databases 0 and 1."""
    found = {}
    for database in (1, 0):
        for key in _ask(server, ("SELECT", database), "KEYS *"):
            kind = _ask(server, ("TYPE", key))[1]
            value = kind in _READS and _ask(server, [key if each == "_" else each for each in _READS[kind].split()])
            if not value and kind != b"string":  # its last field has expired
                continue
            if kind == b"hash":
                times = _ask(server, ("HPEXPIRETIME", key, "FIELDS", len(value) // 2, *value[::2]))
                times = times if isinstance(times, list) else [-1] * (len(value) // 2)  # before Redis 7.4
                value = sorted(zip(value[::2], value[1::2], times, strict=True))
            elif kind == b"zset":
                value = value[::2], list(map(float, value[1::2]))
            elif kind == b"stream":
                value = _stream(_named(value))
            found[database, key] = kind, _ask(server, ("PEXPIRETIME", key)), sorted(value) if kind == b"set" else value
    return found


def _stream(info):
    """Leaves out the times of consumers, which no command sets, and the lag, which follows from the rest."""
    found = [info[b"entries-added"], info[b"entries"], last_id := parse_id(info[b"last-generated-id"])]
    for group in map(_named, info[b"groups"]):
        found += map(group.get, (b"name", b"last-delivered-id", b"entries-read"))
        found += [each[1] for each in group[b"consumers"]], sorted(group[b"pending"])
    return found, min(last_id, parse_id(info[b"max-deleted-entry-id"]))  # Redis refuses a greater one


# Semicolons separate choices, and commas the commands of one choice. `Workload._word` replaces the single capitals.
COMMANDS = {
    "list": """RPUSH K V*;RPUSH K V*;LPUSH K V*;LPOP K N;RPOP K N;LINSERT K BEFORE V V;LINSERT K AFTER V V;LREM K I V;
        LSET K I V;LSET K N V;LTRIM K 1 -2;LTRIM K N -1;LMOVE K O LEFT RIGHT;RPOPLPUSH K K;SORT K ALPHA STORE O""",
    "hash": "HSET K VV*;HSET K VV*;HDEL K V*;HINCRBY K N 1;HSETNX K V V",
    "expiring": """HSET K VV*;HDEL K V V;HPEXPIREAT K T FIELDS 3 V V V;HPERSIST K FIELDS 2 V V;HINCRBY K N 1;
        HSETEX K PXAT T FIELDS 2 V V N N;HGETEX K PXAT T FIELDS 1 V;HSETEX K KEEPTTL FIELDS 1 V V""",
    "set": "SADD K V*;SADD K V*;SREM K V*;SPOP K N;SMOVE K O V;SUNIONSTORE K K O",
    "zset": """ZADD K FV*;ZADD K FV*;ZREM K V*;ZINCRBY K 0.1 V;ZPOPMIN K N;ZREMRANGEBYRANK K N 9;ZUNIONSTORE K 2 K O;
        GEOADD K N N V""",
    "string": """SET K L;APPEND K L;APPEND K V;APPEND K V;SETRANGE K P V;SETRANGE K P V;SETBIT K P 1;SETBIT K B 0;
        BITFIELD K INCRBY u8 P 1;PFADD hll V*;GETEX K PXAT T;BITOP XOR O K O;INCR counter;MSET small V other N""",
    "stream": """XADD K * VV;XADD K * VV*;XADD K * N N;XADD K * N N;XADD K * N N;XADD K MAXLEN 30 * V V;XDEL K D D;
        XTRIM K MINID D;XTRIM K MAXLEN N;XGROUP CREATE K G 0 MKSTREAM;XGROUP CREATE K G $;XGROUP DESTROY K G;
        XGROUP SETID K G D;XGROUP SETID K G D ENTRIESREAD 1;XGROUP CREATECONSUMER K G C;XGROUP DELCONSUMER K G C;
        XREADGROUP GROUP G C COUNT N STREAMS K >;XREADGROUP GROUP G C STREAMS K >;XREADGROUP GROUP G C STREAMS K 0;
        XREADGROUP GROUP G C NOACK COUNT 1 STREAMS K >;XACK K G D D;XCLAIM K G C 0 D D FORCE;XAUTOCLAIM K G C 0 D;
        XSETID K Z;XSETID K Z ENTRIESADDED A MAXDELETEDID 0-1;XDELEX K DELREF IDS 1 D;XACKDEL K G IDS 1 D""",
    "nack": """XADD K * V V;XADD K * N N;XGROUP CREATE K G 0;XREADGROUP GROUP G C STREAMS K >;XDEL K D;
        XNACK K G FAIL IDS 2 D D;XNACK K G FATAL IDS 1 D FORCE;XCLAIM K G C 0 D;XGROUP DELCONSUMER K G C""",
    "json": """JSON.SET K $ R NX;JSON.SET K M J;JSON.SET K M [];JSON.DEL K M;JSON.ARRAPPEND K M J J;JSON.ARRPOP K M I;
        JSON.ARRINSERT K $..a 0 J;JSON.ARRTRIM K $..a 1 N;JSON.STRAPPEND K $..s "é";JSON.NUMINCRBY K $..a[*] 1.5;
        JSON.CLEAR K M;JSON.TOGGLE K $..*;JSON.MERGE K M J;JSON.DEL K $..a[0];
        JSON.SET K $.a [1],JSON.ARRAPPEND K $.a J J J J,JSON.ARRTRIM K $.a 2 2""",
    "bloom": """BF.INSERT K CAPACITY 50000 ITEMS B;BF.INSERT K CAPACITY 3 EXPANSION 9000 ITEMS B V;BF.ADD K B;
        BF.INSERT K NOCREATE ITEMS V*;BF.INSERT K NOCREATE ITEMS B B;BF.LOADCHUNK K P V;BF.LOADCHUNK K B L""",
}
_ANY_TYPE = """PEXPIREAT K T;PEXPIREAT K T;PERSIST K;DEL K;RENAME K O;RENAME K away,RENAME away K;MOVE K 1;MOVE K 0;
    COPY K O REPLACE;COPY K O DB 1 REPLACE;SWAPDB 0 1;SWAPDB 0 1,SWAPDB 0 1;SELECT 1;SELECT 0;RENAME away O;
    RENAME K away"""
_MEMBERS = '"a"', '"b"', '""', '"*"', '"a.b"', '"é]"', '"it\'s"', '"q\\"\\n"', '"0"', '"$"'
_JSON = "1", "1e300", "true", "null", '"\\u2028"', "[]", "{}", '{"a":[1,[],2],"s":""}', '{"a":null}'


class Workload:
    """Runs random commands of one kind. With `is_timed`, keys and fields expire meanwhile."""

    def __init__(self, mirroring, kind, seed, *, is_timed):
        self._run, self._kind, self._is_timed = mirroring, kind, is_timed
        self._rng, self._db = random.Random(seed), mirroring.sources[0].db

    def check(self, updates):
        for _ in range(updates):
            self._update()
            self._run.check()
        self._run.copy_all()
        self._run.check()

    def _update(self):
        rng = self._rng
        for _ in range(rng.choice((1, 2, 5, 20))):
            lines = rng.choices((COMMANDS[self._kind], _ANY_TYPE, "FLUSHDB;FLUSHALL"), (300, 20, 1))[0].split(";")
            for entry in rng.choice(lines).split(","), rng.choice(COMMANDS[self._kind].split(";")).split(","):
                key = rng.choice("kkko")
                commands = [[part for word in line.split() for part in self._word(word, key)] for line in entry]
                for each in [commands] if rng.random() < 0.5 else zip(commands):
                    self._run(*each)
            self._db.now_ms += rng.randrange(3)
        self._run.send(is_repeated=rng.random() < 0.05)

    def _word(self, word, key):
        rng = self._rng
        if word in ("V*", "VV*", "FV*", "VV"):
            count = rng.choice((1, 3, 30)) if word.endswith("*") else 1
            return [part for letter in word.rstrip("*") * count for part in self._word(letter, key)]
        if word in ("D", "Z"):  # the id of an entry, which may be deleted; of the last one
            entries = self._run(("XRANGE", key, "-", "+"))
            ids = [each[0] for each in entries if isinstance(each, list)] or ["1-1"]
            return [ids[-1] if word == "Z" else rng.choice([*ids, f"{self._db.now_ms - rng.randrange(9)}-0"])]
        choices = {
            "K": [key],
            "O": "ko",
            "V": [str(number := rng.randrange(60)) * (1 + number % 3 * 20)],  # often equal to an earlier one
            "L": ["long" * 1000, "x" * 16_378],
            "N": range(1, 12),
            "A": [self._db.now_ms - NOW_MS + 1 << 10],
            "I": range(-3, 4),
            "P": range(6000),
            "B": range(200_000),
            "F": ("inf", "-inf", 0, 1, 0.1, 1e-320, rng.random()),
            "T": [LATER_MS + rng.randrange(9), *[self._db.now_ms + rng.randrange(30)] * self._is_timed],
            "G": "gggh",
            "C": ("x", "y", ""),
            "R": [f'{{"long":"{"x" * 60_000}","a":[1,2,3],"s":""}}'],
            "M": ["$" + "".join(f"[{each}]" for each in rng.choices(_MEMBERS, k=rng.choice((1, 1, 2))))],
            "J": _JSON,
        }
        return [rng.choice(choices.get(word, [word]))]
