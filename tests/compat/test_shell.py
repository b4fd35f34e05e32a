"""Compares the output of `respkv shell` with that of redis-cli."""

from __future__ import annotations

import io
import shutil
import subprocess
import sys

import pytest

from respkv.cli import main
from tests.support.cluster import START_S

pytestmark = pytest.mark.skipif(not shutil.which("redis-cli"), reason="Redis's tools are not in PATH")

LINES = rb"""FLUSHALL
SET k "a\x00\xff\"\\\n\t b"
GET k
GET absent
INCR k
RPUSH list 1 2 3 4 5 6 7 8 9 10 'it\'s' ""
LRANGE list 0 -1
LRANGE absent 0 -1
HSET hash f 1 g 2
HGETALL hash
HGETALL absent
SADD set a
SMEMBERS set
SMEMBERS absent
ZADD scores 1.5 a
ZRANGE scores 0 -1 WITHSCORES
XADD stream 1 f v
XRANGE stream - +
MULTI
LRANGE list 0 -1
INCR k
BLPOP absent 0.01
EXEC
EVAL "redis.setresp(3) return {true, false}" 0
"""


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("flag", ["--raw", "--no-raw"])
def test_the_output_is_that_of_redis_cli(single, capsysbinary, monkeypatch, flag, protocol):
    command = ["redis-cli", "-p", str(single.port), flag, f"-{protocol}"]
    expected = subprocess.run(command, input=LINES, capture_output=True, timeout=START_S).stdout
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"HELLO %d\nPING\n%b" % (protocol, LINES))))
    main(["shell", "--url", f"127.0.0.1:{single.port}", flag])
    assert capsysbinary.readouterr().out.partition(b"PONG\n")[2] == expected


@pytest.mark.parametrize(
    ("words", "stdin"),
    [
        ("--pipe", b""),
        ("--pipe", b"SET k a\nINCR k\r\n\nGET\nGET k"),
        ("--pipe", b"SET k a\r\n*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$4\r\n\xff\r\n\0\r\n"),
        ("-x SET k", b"\xff\0\n"),
        ("-x ECHO", b""),
        ("--scan --pattern odd*", b""),
        ("--no-raw --scan --pattern odd*", b""),
    ],
)
def test_the_modes_are_those_of_redis_cli(single, capsysbinary, monkeypatch, words, stdin):
    single.call("MSET", "k", "before", b"odd \xff", "1")
    command = ["redis-cli", "-p", str(single.port), *words.split()]
    expected = subprocess.run(command, input=stdin, capture_output=True, timeout=START_S)
    value = single.call("SET", "k", "before", "GET")
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(stdin)))
    status = main(["shell", "--url", f"127.0.0.1:{single.port}", *words.split()])
    assert (status, capsysbinary.readouterr().out) == (expected.returncode, expected.stdout)
    assert single.call("GET", "k") == value
