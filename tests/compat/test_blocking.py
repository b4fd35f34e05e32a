"""Compares blocking commands (BLPOP, XREAD and others) with a real redis-server while other clients write.

The same clients must receive the same elements at the same step.
"""

from __future__ import annotations

import select
import shutil
import time
from collections import defaultdict
from contextlib import closing
from typing import Any, NamedTuple

import pytest

from tests.compat.targets import SocketTarget, encode, parse_reply
from tests.support.cluster import NodeProcess

pytestmark = pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not in PATH")

WAIT_S = 60.0
POLL_S = 0.01
BARRIER = [b"DEL", b"a", b"b", b"c"]  # completes after whatever the node has submitted to any of its three shards
GROUP = "w XGROUP CREATE s g 0 MKSTREAM"
READ = "XREADGROUP GROUP g"
# Each step is a client and its command. "%" stands for "STREAMS s". Keys n and s are on shard 0, k, r and z on
# shard 1, and l and m on shard 2.
SCRIPTS = {
    "one element goes to who came first": ["a BLPOP l 0", "b BRPOP l 0", "w RPUSH l 1", "w RPUSH l 2 3", "w LLEN l"],
    "a push of several serves several": ["a BLPOP l 0", "b BLMPOP 0 2 k l RIGHT COUNT 2", "w RPUSH l 1 2 3 4"],
    "keys in order": ["w RPUSH m 1", "a BLPOP l m 0", "a BLPOP l m 0", "w MULTI", "w RPUSH m 2", "w RPUSH l 3",
                      "w EXEC"],
    "moves wake others": ["a BLPOP m 0", "b BLMOVE l m LEFT RIGHT 0", "w RPUSH l 1", "w EXISTS l m"],
    "moves across shards wake others": ["a BLPOP n 0", "b BLMOVE k n LEFT RIGHT 0", "c BRPOPLPUSH l k 0", "w RPUSH l 1",
                                        "w EXISTS k l n"],
    "a move to another type on another shard": ["w SET n 1", "a BLMOVE l n LEFT LEFT 0", "w RPUSH l 1", "w LLEN l"],
    "any shard serves a pop": ["a BRPOP n k l 0", "w RPUSH l 1", "a BRPOP n k l 0", "w RPUSH k 2", "a BRPOP n k l 0",
                               "w RPUSH n 3", "a BZPOPMIN n z 0", "w ZADD z 1 x"],
    "another type on another shard is left alone": ["a BLPOP n l 0", "w SET l 1", "w DEL l", "w RPUSH l 1"],
    "a script on another shard serves a pop": ["a BLPOP l 0", "w EVAL return(redis.call('RPUSH','l',1)) 1 k"],
    "another database serves a pop": ["a BLPOP n l 0", "w SELECT 1", "w RPUSH l 1", "w MOVE l 0", "a BLPOP n l 0",
                                      "w RPUSH l 2", "w SWAPDB 0 1"],
    "a stream on another shard goes": [GROUP, "w XGROUP CREATE r g 0 MKSTREAM", f"a {READ} a BLOCK 0 STREAMS s r > >",
                                       "w DEL r"],
    "a group on another shard goes": [GROUP, "w XGROUP CREATE r g 0 MKSTREAM", f"a {READ} a BLOCK 0 STREAMS s r > >",
                                      "w XGROUP DESTROY r g"],
    "a move in a ring": ["a BRPOPLPUSH l l 0", "w RPUSH l 1", "w LRANGE l 0 -1"],
    "another type is left alone": ["a BLPOP l 0", "w SET l 1", "w DEL l", "w ZADD l 1 x", "w DEL l", "w RPUSH l 1"],
    "a transaction that takes it back": [
        "a BLPOP l 0", "w MULTI", "w RPUSH l 1", "w DEL l", "w EXEC", "w RPUSH l 2",
    ],
    "scores": ["a BZPOPMIN z 0", "b BZPOPMAX z 0", "c BZMPOP 0 1 z MIN COUNT 5", "w ZADD z 1 a 2 b 3 c 4 d"],
    "renamed": ["a BLPOP l 0", "w RPUSH k 1 2", "w RENAME k l", "w LRANGE l 0 -1"],
    "copied, restored and sorted": ["a BLPOP l 0", "w RPUSH k 2 1", "w COPY k l", "b BLPOP n 0", "w SORT k STORE n"],
    "all readers get it": ["a XREAD BLOCK 0 % $", "b XREAD BLOCK 0 COUNT 1 % 0", "w XADD s 1-1 f 1",
                            "w XADD s 1-2 f 2"],
    "from now on": ["w XADD s 1-1 f 1", "a XREAD BLOCK 0 STREAMS s r $ $", "w XADD s 1-2 f 2", "a XREAD BLOCK 0 % 1-1"],
    "a stream that empties": ["w XADD s 1-1 f 1", "a XREAD BLOCK 0 % $", "w DEL s", "w XADD s 1-1 f 1",
                              "w XADD s 2-1 f 1"],
    "entries go to one of a group": [GROUP, f"a {READ} a BLOCK 0 % >", f"b {READ} b BLOCK 0 % >", "w XADD s 1-1 f 1",
                                     "w XADD s 1-2 f 2", "w XPENDING s g"],
    "groups and readers are served together": [
        GROUP, "w XGROUP CREATE s h 0", f"a {READ} a BLOCK 0 % >", "b XREADGROUP GROUP h b BLOCK 0 % >",
        f"c {READ} c BLOCK 0 % >", "d XREAD BLOCK 0 % 1-1", "e XREAD BLOCK 0 % $", "w XADD s 1-1 f 1",
        "w XADD s 1-2 f 2",
    ],
    "each stream serves its oldest waiter": [
        GROUP, "w XGROUP CREATE r g 0 MKSTREAM", f"a {READ} a BLOCK 0 % >", f"b {READ} b BLOCK 0 STREAMS r >",
        f"c {READ} c BLOCK 0 STREAMS s r > >", "w MULTI", "w XADD s 1-1 f 1", "w XADD r 1-1 f 2", "w EXEC",
        "w XADD r 1-2 f 3",
    ],
    "history does not wait": [GROUP, f"a {READ} a BLOCK 0 % 0", f"a {READ} a BLOCK 0 % 5-1"],
    "the group goes": [GROUP, f"a {READ} a BLOCK 0 % >", "w XGROUP DESTROY s g"],
    "the stream goes": [GROUP, f"a {READ} a BLOCK 0 % >", "w DEL s"],
    "the stream gets another type": [GROUP, f"a {READ} a BLOCK 0 % >", "b XREAD BLOCK 0 % 0", "w DEL s", "w SET s 1",
                                     "w DEL s", "w XADD s 1-1 f 1"],
    "the stream is replaced": [GROUP, f"a {READ} a BLOCK 0 % >", "w SET s 1", "w DEL s", GROUP,
                               f"a {READ} a BLOCK 0 % >", "w MSET s 1 k 1"],
    "its database is emptied": [GROUP, f"a {READ} a BLOCK 0 % >", "w SELECT 1", "w SET k 1", "w FLUSHDB", "w SET k 1",
                                "w SELECT 0", "w FLUSHDB"],
    "everything goes": [GROUP, f"a {READ} a BLOCK 0 % >", "b BLPOP l 0", "w FLUSHALL", "w RPUSH l 1"],
    "XREAD asks in order": ["a XREAD BLOCK 0 % x", "a XREAD BLOCK x % 0", "a XREAD BLOCK -1 % 0", "a XREAD BLOCK 0 % >",
                            "a XREADGROUP GROUP g a BLOCK 0 % >"],
    "a wrong number of keys": ["a BZMPOP 0 0 z MIN", "a BLMPOP 0 x l LEFT", "a BLMPOP 0 3 l LEFT"],
    "odd times": ["a BLPOP l inf", "a BLPOP l 1e30", "a BLPOP l nan", "a BLPOP l 1s", "a BLPOP l -0.1", "a BLPOP l 0x",
                  "a BLPOP l -0.0001", "b BZPOPMIN l 0x9", "w RPUSH l 1"],
    "nobody waits in a transaction": ["w MULTI", "w BLPOP l 0", "w XREAD BLOCK 0 % $", "w BZPOPMIN z 0", "w EXEC"],
}  # fmt: skip


class Step(NamedTuple):
    """A step, the replies that each client has received up to it, and the number of clients that remain blocked."""

    line: str
    replies: dict[str, list[Any]]
    blocked: int


class Clients:
    """Clients of one server, named by letter, and the replies that each received."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.of: dict[str, SocketTarget] = {}
        self.replies: dict[str, list[Any]] = defaultdict(list)
        self.asked = 0
        self.control = SocketTarget(port)
        self.control.run([[b"FLUSHALL"]])

    def ask(self, letter: str, args: list[bytes], blocked: int | None) -> None:
        """Sends a command, and waits until this client and all blocked ones are either answered or blocked.

        `blocked` is how many must remain, if that is known. A wait on several shards ends some time after the write.
        """
        client = self.of.get(letter) or self.of.setdefault(letter, SocketTarget(self.port))
        client.socket.sendall(encode(args))
        self.asked += 1
        ends_at = time.monotonic() + WAIT_S
        stable = 0
        while stable < 2:  # a client counts as blocked before its shards have registered it
            outstanding = self._outstanding()
            stable = stable + 1 if outstanding == self._waiting() and blocked in (None, outstanding) else 0
            assert time.monotonic() < ends_at, (args, self.replies)
            self.control.run([BARRIER])
            time.sleep(POLL_S)

    def _outstanding(self) -> int:
        by_socket = {client.socket: (letter, client) for letter, client in self.of.items()}
        for found in select.select(by_socket, [], [], 0)[0]:
            letter, client = by_socket[found]
            self.replies[letter].append(parse_reply(client.file))
        return self.asked - sum(map(len, self.replies.values()))

    def _waiting(self) -> int:
        info = self.control.run([[b"INFO", b"clients"]])[0]
        return int(info.partition(b"blocked_clients:")[2].split()[0])

    def close(self) -> None:
        for client in [*self.of.values(), self.control]:
            client.close()


def play(port: int, script: list[str], expected: list[Step] | None = None) -> list[Step]:
    """Runs `script` and returns the state after each step. It waits for as many replies as are `expected`."""
    clients = Clients(port)
    try:
        found = []
        for number, line in enumerate(script):
            letter, *words = line.replace("%", "STREAMS s").encode().split()
            clients.ask(letter.decode(), words, expected[number].blocked if expected else None)
            replies = {each: list(replies) for each, replies in clients.replies.items()}
            found.append(Step(line, replies, clients.asked - sum(map(len, replies.values()))))
        return found
    finally:
        clients.close()


@pytest.mark.parametrize("name", SCRIPTS)
def test_blocked_clients_are_served_as_in_redis(redis_port: int, shared_single: NodeProcess, name: str) -> None:
    expected = play(redis_port, SCRIPTS[name])
    for own, theirs in zip(play(shared_single.port, SCRIPTS[name], expected), expected, strict=True):
        assert own == theirs


def test_timeouts_of_blocking_commands_match_redis(redis_port: int, shared_single: NodeProcess) -> None:
    lines = [b"BLPOP l 0.01", b"BZPOPMIN z 0.01", b"BLMOVE l l LEFT LEFT 0.01", b"XREAD BLOCK 10 STREAMS s $"]
    found = []
    for port in (redis_port, shared_single.port):
        with closing(SocketTarget(port)) as client:
            found.append(client.run([[b"FLUSHALL"], *map(bytes.split, lines)]))
    assert found == [[("+", b"OK"), None, None, None, None]] * 2
