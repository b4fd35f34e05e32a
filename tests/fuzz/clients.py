"""Fuzz targets for client and operator input: RESP, inline commands, glob patterns, arguments and configuration."""

from __future__ import annotations

import atexit
import re
import shutil
import tempfile
from contextlib import suppress
from functools import cache
from pathlib import Path
from random import Random

from respkv.commands.core.glob import key_filter, key_matcher, matcher
from respkv.commands.core.table import all_specs, resolve
from respkv.config import Config, ConfigError, load
from respkv.keyspace import rdb
from respkv.keyspace.rdb.strings import encode_string
from respkv.keyspace.system import LAYOUT
from respkv.keyspace.values import STRING, ReadNeedsLog
from respkv.replies.reply import Reply
from respkv.resp.encoder import encode, encode_commands
from respkv.resp.parser import Limits, Parser
from respkv.resp.strict import StrictParser
from respkv.shard.protocol.entry import columns_of, decode_entry, encode_entry, written
from respkv.shard.protocol.runs import Ops
from respkv.shard.state.machine import Machine
from respkv.storage.bitcask.bitcask import Bitcask
from respkv.text.quoting import UnbalancedQuotesError, split_words
from tests.fuzz import extremes
from tests.fuzz.source import cut, mutate, some_bytes
from tests.support.packed import FORMS, payload
from tests.support.parsing import parsed

WORDS = (
    *(b"*%d\r\n" % n for n in (-1, 0, 1, 2, 9, 100_000, 1_048_577, 2**31, 10**20)),
    *(b"$%d\r\n" % n for n in (-1, 0, 1, 3, 20_000, 2**31, 10**20)),
    *(b"\r\n", b"\n", b"\r", b"%1\r\n", b"~1\r\n", b">1\r\n", b"|1\r\n", b":1\r\n", b",1\r\n", b"(1\r\n", b"+a\r\n"),
    *(b"=5\r\ntxt:a\r\n", b"#t\r\n", b"_\r\n", b"!3\r\nerr\r\n", b"PING\r\n", b'"', b"'", b" ", b"\\x", b"$", b"*"),
)
NAMES = (b"GET", b"SET", b"INCR", b"MSET", b"DEL", b"SCAN", b"PING", b"x")


def commands(rng: Random) -> list[list[bytes]]:
    def one() -> list[bytes]:
        return [rng.choice(NAMES), *(some_bytes(rng) for _ in range(rng.randrange(4)))]

    return [one() for _ in range(rng.randrange(1, 5))]


def resp(rng: Random) -> None:
    """Both parser tiers give the same commands, and at most one protocol error, for any chunking of the input."""
    data = encode_commands(commands(rng))
    if rng.randrange(8):
        data = mutate(rng, data, WORDS)
    limits = Limits(max_bulk_bytes=rng.choice((30, 1 << 20)), max_array=rng.choice((5, 1 << 20)))
    expected = parsed(StrictParser(limits), [data])
    assert parsed(Parser(limits), [data]) == expected
    assert parsed(Parser(limits), cut(rng, data)) == expected
    assert all(command and all(type(arg) is bytes for arg in command) for command in expected[0])


def inline(rng: Random) -> None:
    """An inline command is either split into words or rejected for unbalanced quotes."""
    alphabet = b"ab \t\v\"'\\xn0f\x00\xff{}"
    line = bytes(rng.choice(alphabet) for _ in range(rng.randrange(40)))
    try:
        words = split_words(line)
    except UnbalancedQuotesError:
        return
    assert all(type(word) is bytes for word in words)
    assert sum(map(len, words)) <= len(line)


def glob(rng: Random) -> None:
    """Matching any pattern of a few hundred bytes takes time roughly proportional to pattern size times text size."""
    alphabet = rng.choice((b"a*", b"a*?", b"ab*?[]^-\\", bytes(range(256))))
    pattern = bytes(rng.choice(alphabet) for _ in range(rng.randrange(60))) * rng.choice((1, 1, 5))
    text = rng.choice((b"a", b"ab", some_bytes(rng))) * rng.choice((1, 10, 500))
    matcher(pattern, ignore_case=True)(text)
    assert list(key_filter(pattern)([text])) == list(filter(key_matcher(pattern), [text]))


@cache
def _machine() -> Machine:
    path = tempfile.mkdtemp(prefix="respkv-fuzz-", dir="/dev/shm" if Path("/dev/shm").is_dir() else None)
    atexit.register(shutil.rmtree, path)
    return Machine(Bitcask(path, **LAYOUT))


def _run(machine: Machine, now_ms: int, ops: list[list[bytes]]) -> list[Reply]:
    """Executes commands as a leader does: their writes are encoded, decoded and applied."""
    ran = machine.run(now_ms, [Ops(ops)])
    entry = decode_entry(encode_entry(machine.db.now_ms, [], [written(ran.changes.batch.columns())]))
    machine.apply(machine.applied + 1, 1, entry.now_ms, columns_of(entry.writes), ran)
    assert len(ran.replies) == len(ops)
    return ran.replies


def run_on_shard(now_ms: int, commands: list[list[bytes]]) -> list[Reply]:
    """Runs and applies commands on the shard that all targets share."""
    return _run(_machine(), now_ms, commands)


KEYS = tuple(
    command.split()
    for command in (
        *(b"SET key%d %d" % (number, number) for number in range(5)),
        *(b"SET key%d text" % number for number in range(5, 10)),
        *(b"RPUSH key10 3 1 2", b"RPUSH key11 key1 text", b"SADD key12 3 1 2", b"SADD key13 key1 text"),
        *(b"HSET key14 1 2 a b", b"ZADD key15 1 1 2.5 key1", b"GEOADD key16 1 2 a", b"XADD key17 1-1 a 1"),
        *(b"XGROUP CREATE key17 1 0", b"XADD key18 1-1 a 1", b"PFADD key19 a b"),
    )
)
ARGUMENTS = (
    *(b"%d" % n for n in (0, 1, -1, 100_000, 2**32, 2**63 - 1, -(2**63), 2**64, 10**30)),
    *(b"1e308", b"-1e400", b"nan", b"inf", b"0x10", b" 1", b"1 ", b"", b"1.5", b"-0", b"+1", b"\xff", b"\x00"),
    *(b"EX", b"PX", b"EXAT", b"PXAT", b"NX", b"XX", b"GT", b"LT", b"GET", b"KEEPTTL", b"MATCH", b"COUNT", b"TYPE"),
    *(b"PERSIST", b"REPLACE", b"STORE", b"BY", b"LIMIT", b"LEN", b"IDX", b"OVERFLOW", b"u8", b"i64", b"#1", b"*"),
)


BYTES_MAX = 200_000


def dump_payload(rng: Random) -> bytes:
    """Returns a mutated RESTORE payload with a valid checksum, which any client can produce."""
    if rng.randrange(3):
        code, body, *_ = rng.choice(FORMS[:-1])
    else:
        value = rng.choice((b"12345", b"-1", b"x", b"abc" * 50, rng.randbytes(100), b"a" * 5000))
        code, body = rng.choice(((0, encode_string(value)), (1, b"\x02" + 2 * encode_string(value))))
    words = (b"\xc3", b"\x81", b"\x80", b"\xc0", b"\xff", b"\xfe", b"\x01\0\0\0", b"\xf0\xff\xff\xff\xff")
    return payload(rng.choice((code, code, code, rng.randrange(26))), mutate(rng, body, words), rng.choice((10, 80)))


def dumps(rng: Random) -> None:
    """A RESTORE payload is either rejected or yields a value of permitted size that can be dumped."""
    try:
        value = rdb.load(dump_payload(rng), BYTES_MAX)
    except rdb.BadFormat:
        return
    content = value.content.items() if isinstance(value.content, dict) else value.content
    assert value.content or value.type == STRING
    assert rdb.load(rdb.dump(value.type, content, value.expiries), 2 * BYTES_MAX) == value


def data_commands(rng: Random) -> None:
    """Every data command with valid arity and arbitrary arguments is executed or rejected.

    No exception escapes, and its writes can be applied.
    """
    specs = [spec for parent in all_specs() for spec in parent.subcommands.values() or [parent] if spec.kind == "data"]
    machine = _machine()
    _run(machine, 1, [[b"FLUSHALL"], *KEYS])
    ops = []
    for _ in range(rng.randrange(1, 6)):
        spec = rng.choice(specs)
        count = spec.arity if spec.arity > 0 else -spec.arity + rng.randrange(5)
        pool = (rng.choice(ARGUMENTS), b"key%d" % rng.randrange(22), some_bytes(rng, 8))
        words = re.findall(rb"\b[A-Z]+\b", spec.syntax.encode()) or ARGUMENTS
        args = spec.name.upper().encode().split(b"|")
        args += [rng.choice((*pool, rng.choice(words), rng.choice(ARGUMENTS))) for _ in range(count - len(args))]
        if spec.name == "restore" and rng.randrange(2):
            args[2:4] = [b"0", dump_payload(rng)]
        ops.append(args)
    _execute(machine, rng.randrange(1 << 45), ops)


def extreme_values(rng: Random) -> None:
    """A data command with extreme arguments is executed or rejected, whatever extreme values its keys hold."""
    machine, spec = _machine(), rng.choice([spec for spec in extremes.specs() if spec.kind == "data"])
    _run(machine, 1, [[b"FLUSHALL"], *extremes.SETUP])
    dumps = [[b"DUMP", command[1]] for command in extremes.SETUP]
    _execute(machine, rng.randrange(1 << 45), [*(extremes.extreme_command(rng, spec) for _ in range(20)), *dumps])


def _execute(machine: Machine, now_ms: int, ops: list[list[bytes]]) -> None:
    for args in ops:
        assert machine.can_run(args), args
        if resolve(args).is_readonly:
            with suppress(ReadNeedsLog):  # the write path answers it
                encode(machine.read(args), 2)
    for reply in _run(machine, now_ms, ops):
        for protocol in (2, 3):
            assert encode(reply, protocol).endswith(b"\r\n")


TOML = """\
node = "n1"
port = 6379
dir = "/tmp/respkv"
appendfsync = "everysec"
segment-bytes = "64mb"
bind = "127.0.0.1 ::1"
election-timeout-ms = 500
[cluster]
id = "c"
secret = "s"
shards = 3
replicas = 1
[[cluster.nodes]]
id = "n1"
host = "127.0.0.1"
port = 6379
"""
TOML_WORDS = (
    *(b'"', b"'", b"=", b"[", b"]", b"{", b"}", b"#", b"\n", b'"""', b"-1", b"1e99", b"1979-05-27", b"true", b"[1, 2]"),
    *(b"99999999999999999999", b'"1gb"', b'"-5mb"', b'"\\u0000"', b"cluster", b"nodes", b"dir", b"inf", b"nan"),
    b"\xff",
)


def configuration(rng: Random) -> None:
    """A configuration is either fully valid or rejected with a `ConfigError`."""
    with tempfile.NamedTemporaryFile(suffix=".toml") as file:
        Path(file.name).write_bytes(mutate(rng, TOML.encode(), TOML_WORDS))
        flag = rng.choice(("port", "bind", "dir", "cluster-nodes", "x"))
        flags = {flag: rng.choice(("", "1", "a=b:1", "\x00", "-1"))}
        try:
            config = load(Path(file.name), {}, flags if rng.randrange(4) == 0 else {})
        except ConfigError as error:
            assert "\n" not in str(error)
            return
    assert isinstance(config, Config)
