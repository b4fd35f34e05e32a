"""A seeded random workload of all write commands of Redis and Valkey.

Each line of `TEMPLATES` is a command. `<name>` is replaced by a random value of that kind, `[a b]` is optional, and
`(a|b)` is a choice. A server rejects the commands and options that it does not know, which does no harm.
"""

from __future__ import annotations

import re
import time
from random import Random

from respkv.keyspace import rdb
from respkv.keyspace.values import LIST

SHORT_TTL_MS_MAX = 900
"""All other expiries are at least an hour away, or in the past."""

_EXPIRY = "(EX <seconds>|PX <ms>|EXAT <at>|PXAT <at_ms>)"
_TRIM = "(MAXLEN [~] <count>|MAXLEN ~ <count> LIMIT <count>|MINID [~] <id>|MINID ~ <id> LIMIT <count>)"
_REFERENCES = "[(KEEPREF|DELREF|ACKED)]"
_FIELDS = "FIELDS (1 <member>|2 <member> <member>)"
_AGGREGATE = "[WEIGHTS <float> <float>] [AGGREGATE (SUM|MIN|MAX)]"
TEMPLATES = f"""
SET <string> <value> [(NX|XX)] [GET] [({_EXPIRY}|KEEPTTL)]
set <any> <value>
SET <string> <value> IFEQ <member>
SETNX <string> <member>
SETEX <string> <seconds> <value>
PSETEX <string> <ms> <value>
GETSET <string> <value>
GETDEL <string>
GETEX <string> ({_EXPIRY}|PERSIST)
(MSET|MSETNX) <string> <value> <string> <member>
MSETEX 2 <string> <value> <counter> <int> [(NX|XX)] [({_EXPIRY}|KEEPTTL)]
APPEND <string> <value>
SETRANGE <string> <count> <value>
DELEX <string> (IFEQ|IFNE) <member>
DELIFEQ <string> <member>
(INCR|DECR|incr) <counter>
(INCRBY|DECRBY) <counter> <int>
INCRBYFLOAT <real> <float>
INCREX <counter> [BYINT <int>] [({_EXPIRY} [ENX]|PERSIST)]
SETBIT <string> <count> (0|1)
BITOP (AND|OR|XOR|DIFF|DIFF1|ANDOR|ONE) <string> <string> <string>
BITOP NOT <string> <string>
BITFIELD <string> [OVERFLOW (WRAP|SAT|FAIL)] (SET|INCRBY) (u4|i8|i64) <count> <int>
PFADD <hll> <value> <value>
PFMERGE <hll> <hll> <hll>
PFCOUNT <hll>
PFDEBUG TODENSE <hll>
(DEL|UNLINK) <any> [<any>]
EXPIRE <any> <seconds> [(NX|XX|GT|LT)]
PEXPIRE <any> <ms> [(NX|XX|GT|LT)]
PEXPIRE <any> <ms>
EXPIREAT <any> <at>
PEXPIREAT <any> <at_ms>
PERSIST <any>
(RENAME|RENAMENX) (<list> <list>|<hash> <hash>|<stream> <stream>|<counter> <counter>|<any> <spare>)
COPY (<set> <set>|<hash> <hash>|<stream> <stream>|<any> <spare>) [DB <database>] [REPLACE]
MOVE <any> <database>
RESTORE <list> (0|<ms>|<at_ms> ABSTTL) <payload> [REPLACE]
SORT (<list>|<set>|<zset>) [BY <pattern>] [LIMIT 0 <count>] [GET <pattern>] [DESC] ALPHA STORE <list>
(LPUSH|RPUSH|LPUSHX|RPUSHX) <list> <member> <value> <member>
(LPUSH|RPUSH) <list> <member> <member> <member>
(LPOP|RPOP) <list> [<count>]
(BLPOP|BRPOP) <list> <list> 0.001
(LMPOP|BLMPOP 0.001) 2 <list> <list> (LEFT|RIGHT) [COUNT 2]
LMOVE <list> <list> (LEFT|RIGHT) (LEFT|RIGHT)
BLMOVE <list> <list> (LEFT|RIGHT) (LEFT|RIGHT) 0.001
RPOPLPUSH <list> <list>
BRPOPLPUSH <list> <list> 0.001
LINSERT <list> (BEFORE|AFTER) <member> <value>
LSET <list> <int> <value>
LREM <list> <int> <member>
LTRIM <list> (0|1) <int>
SADD <set> <member> <member> <int>
SREM <set> <member>
SPOP <set> [<count>]
SMOVE <set> <set> <member>
(SUNIONSTORE|SINTERSTORE|SDIFFSTORE) <set> <set> <set>
(HSET|HMSET) <hash> <member> <value> <member> <int>
HSETNX <hash> <member> <value>
HDEL <hash> <member>
HINCRBY <hash> <member> <int>
HINCRBYFLOAT <hash> <member> <float>
(HEXPIRE <hash> <seconds>|HPEXPIRE <hash> <ms>) [(NX|XX|GT|LT)] {_FIELDS}
(HEXPIREAT <hash> <at>|HPEXPIREAT <hash> <at_ms>) [(NX|XX|GT|LT)] {_FIELDS}
HPERSIST <hash> {_FIELDS}
HGETDEL <hash> {_FIELDS}
HGETEX <hash> ({_EXPIRY}|PERSIST) {_FIELDS}
HSETEX <hash> [[(NX|XX)]] [(FNX|FXX)] [({_EXPIRY}|KEEPTTL)] FIELDS 2 <member> <int> <member> <value>
ZADD <zset> [(NX|XX|GT|LT)] [CH] <float> <member> <int> <member>
ZADD <zset> [INCR] <float> <member>
ZINCRBY <zset> <float> <member>
ZREM <zset> <member>
(ZPOPMIN|ZPOPMAX) <zset> [2]
(BZPOPMIN|BZPOPMAX) <zset> <zset> 0.001
(ZMPOP|BZMPOP 0.001) 2 <zset> <zset> (MIN|MAX) [COUNT 2]
(ZREMRANGEBYRANK|ZREMRANGEBYSCORE) <zset> <int> <int>
ZADD <lex> 0 <member> 0 <member>
ZREMRANGEBYLEX <lex> - <bound>
(ZUNIONSTORE|ZINTERSTORE) <zset> 2 <zset> (<zset>|<set>) {_AGGREGATE}
ZDIFFSTORE <zset> 2 <zset> <zset>
ZRANGESTORE <zset> <zset> <int> <int> [BYSCORE] [REV]
GEOADD <geo> [(NX|XX)] <degrees> <degrees> <member> <degrees> <degrees> <member>
GEOSEARCHSTORE <zset> <geo> FROMLONLAT 5 5 (BYRADIUS 500|BYBOX 900 900) km [COUNT 2 [ANY]] [STOREDIST]
(GEORADIUS <geo> 5 5|GEORADIUSBYMEMBER <geo> <member>) 500 km (STORE|STOREDIST) <zset>
XADD <stream> <next_id> <member> <value>
XADD <stream> <next_id> LIMIT <int>
XADD <stream> [NOMKSTREAM] [{_REFERENCES}] {_TRIM} <next_id> <member> <value>
XADD <stream> [(IDMP <member> <int>|IDMPAUTO <member>)] [{_TRIM}] * <member> <value>
XCFGSET <stream> IDMP-DURATION 100
XTRIM <stream> {_TRIM} {_REFERENCES}
XDEL <stream> <id>
XDELEX <stream> {_REFERENCES} IDS 2 <id> <id>
XSETID <stream> <next_id> [ENTRIESADDED 1000]
XGROUP CREATE <stream> <group> (0|0|$) MKSTREAM [ENTRIESREAD <count>]
XGROUP CREATE <stream> <group> 0 MKSTREAM
XGROUP (SETID <stream> <group> (0|<id>|$)|DESTROY <stream> <group>)
XGROUP (CREATECONSUMER|DELCONSUMER) <stream> <group> <consumer>
XREADGROUP GROUP <group> <consumer> [COUNT 2] [[NOACK]] [[CLAIM 0]] STREAMS <stream> >
XREADGROUP GROUP <group> <consumer> STREAMS <stream> (>|>|0)
XACK <stream> <group> <id> <id>
XACKDEL <stream> <group> {_REFERENCES} IDS 2 <id> <id>
XNACK <stream> <group> (SILENT|FAIL|FATAL) IDS 2 <id> <id> [RETRYCOUNT <count>] [FORCE]
XCLAIM <stream> <group> <consumer> 0 <id> <id> [IDLE 5000] [RETRYCOUNT <count>] [FORCE] [JUSTID]
XAUTOCLAIM <stream> <group> <consumer> 0 0 [COUNT 2] [JUSTID]
EVAL <script> 2 <set> <list>
PUBLISH channel <value>
""".strip().splitlines()
RARE_TEMPLATES = (
    "SWAPDB <database> <database>",
    "FUNCTION (LOAD [REPLACE] <library>|LOAD <library>|DELETE library0|FLUSH)",
)

_TYPES = ("string", "counter", "real", "hll", "list", "set", "hash", "zset", "lex", "geo", "stream")
_FAMILIES = ("", "", "", "<stream>", "<hash>", "<zset>", "<list>")
_SCRIPT = "local member = redis.call('SPOP', KEYS[1]) return member and redis.call('RPUSH', KEYS[2], member)"
_LIBRARY = "#!lua name=library{number}\nredis.register_function('f{number}', function() return {result} end)"
_INNERMOST = re.compile(r"\[([^][()]*)\]|\(([^][()]*)\)")


class Workload:
    """Works on one generation of keys at a time, so that later writes do not hide a wrong result. All keys of a
    generation have the same prefix, which is a hash tag if `has_tags` is true."""

    def __init__(self, seed: int, *, has_tags: bool = True) -> None:
        self.random = Random(seed)
        self.tag = ""
        self._has_tags = has_tags
        self._generation = 0
        self._templates = TEMPLATES
        self._has_short_ttls = False
        self._last_id = 0

    def next_generation(self) -> None:
        self._generation += 1
        self.tag = f"{{{self._generation}}}" if self._has_tags else f"{self._generation}."
        self._last_id = 0
        self._has_short_ttls = self.random.random() < 0.4
        family = self.random.choice(_FAMILIES)
        self._templates = [each for each in TEMPLATES if family in each or "<any>" in each.partition(" (")[0]]

    def command(self, template: str = "") -> list[str | bytes]:
        text = template or self.random.choice(self._templates)
        while found := _INNERMOST.search(text):
            choices = ["", found[1]] if found[1] is not None else found[2].split("|")
            text = text[: found.start()] + self.random.choice(choices) + text[found.end() :]
        return [self._value(word[1:-1]) if word.startswith("<") else word for word in text.split()]

    def _value(self, kind: str) -> str | bytes:
        random = self.random
        if kind in (*_TYPES, "spare", "any"):
            return f"{self.tag}{random.choice(_TYPES) if kind == 'any' else kind}{random.choice('001')}"
        if kind in ("seconds", "ms", "at", "at_ms"):
            is_short = self._has_short_ttls and kind.endswith("ms") and random.random() < 0.7
            ms = random.randint(1, SHORT_TTL_MS_MAX) if is_short else random.randint(3_600_000, 7_200_000)
            if kind.startswith("at"):
                ms = 1000 if random.random() < 0.1 else ms + int(time.time() * 1000)
            return str(ms if kind.endswith("ms") else ms // 1000)
        if kind == "next_id":
            self._last_id += 1
            return f"{self._last_id}-{random.choice('0*')}"
        values = {
            "value": lambda: random.randbytes(random.choice((0, 1, 5, 5, 70, 300))),
            "member": lambda: random.choice(("a", "b", "c", "1", "")),
            "int": lambda: random.randint(-4, 9),
            "count": lambda: random.randint(0, 12),
            "float": lambda: random.choice((0, 1, -2, 0.1, 1e17, 3.25, random.uniform(-9, 9))),
            "degrees": lambda: random.uniform(0, 10),
            "id": lambda: f"{max(1, self._last_id - random.randint(0, 6))}-0",
            "group": lambda: random.choice(("z", "z", "a")),
            "consumer": lambda: random.choice(("alice", "bob")),
            "database": lambda: random.choice((0, 0, 1, 5)),
            "bound": lambda: "[b",
            "pattern": lambda: f"{self.tag}string*",
            "payload": lambda: rdb.dump(LIST, [b"restored", b"a"]),
            "script": lambda: _SCRIPT,
            "library": lambda: _LIBRARY.format(number=random.randrange(2), result=random.randrange(100)),
        }
        value = values[kind]()
        return value if isinstance(value, bytes) else str(value)
