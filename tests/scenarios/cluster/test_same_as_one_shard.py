"""A command whose keys are on several shards replies and writes as it does on one shard."""

from __future__ import annotations

import pytest

from tests.sim.cluster import Sim
from tests.sim.workloads.cross_shard_workload import key_on

# In a command, `A`, `B` and `C` stand for a key of shard 0, 1 and 2, and `D` for another one of shard 1.
KEYS = {name: key_on(shard, 3, name.encode()).decode() for name, shard in zip("ABCD", (0, 1, 2, 1), strict=True)}
HISTORIES = {
    "strings": """
        MSETNX A 1 B 2 C; MSETNX B 1 C 2 D 3; MSETNX A 4 C 5; MGET A B C D; MSETEX 2 A 6 B 7 XX; MSETEX 2 A 6 B 7 NX
        MSETEX 2 B 8 C 9 XX PXAT 4000000000000; PEXPIRETIME C; DEL B; MSETEX 2 A 1 B 2 NX; MSETEX 2 B 3 C 4 KEEPTTL
        MSETEX 2 B 3 C 4 EX 0; BITOP XOR A B C; LCS B C; COPY C B; COPY C B REPLACE; RENAMENX B C; RENAME B A
        RENAME B C; RENAMENX A B; EXISTS A B C B; UNLINK A B
    """,
    "lists": """
        LMOVE B C LEFT LEFT; RPUSH B 1 2 3 4 5 6 7; LMOVE B C LEFT UP; RPOPLPUSH B C; LMOVE B C LEFT RIGHT
        LMOVE B C RIGHT LEFT; SET A x; LMOVE B A LEFT LEFT; LMOVE A B LEFT LEFT; LMOVE D A LEFT LEFT
        LMPOP 3 D C B RIGHT COUNT 2; LMPOP 2 A B LEFT; BLPOP D C B 1; BRPOP C B 1; SORT B DESC STORE C; LMPOP 2 D C LEFT
    """,
    "sets": """
        SMOVE B C m; SADD B m n o; SMOVE B C x; SMOVE B C m; SADD B m; SMOVE B C m; SET A x; SMOVE B A n; SMOVE A B n
        SMOVE D A n; SINTERCARD 2 B C; SUNIONSTORE A B C; SDIFFSTORE C A B; SINTERSTORE A B C; SCARD C
    """,
    "sorted sets": """
        ZADD B 1 m 2 n; ZADD C 3 n 4 o; ZUNIONSTORE A 2 B C WEIGHTS 1 2; ZINTER 2 B C WITHSCORES; ZRANGESTORE D C 0 0
        ZMPOP 2 C B MAX; BZPOPMIN C B 1; BZPOPMAX C B 1; ZDIFFSTORE C 2 A B
    """,
    "streams": """
        XADD B 1 f v; XADD C 2 f v; XREAD STREAMS C A B 0 0 0; XREAD STREAMS B C 1 2; XGROUP CREATE B g 0
        XREADGROUP GROUP g c STREAMS B C > >; XGROUP CREATE C g 0; XREADGROUP GROUP g c STREAMS B C > >; SET A x
        XREAD STREAMS B A 0 0; XREAD STREAMS B C 0; DEL B C
    """,
    "documents": """
        JSON.MSET B $ [1] C $ [2]; JSON.MSET B $ [3] C $; JSON.MSET B $ [3] A $.x 1; JSON.MSET C $[0] 4 B $ [
        JSON.MSET C $[0] 4 B $[0] 5 C $[0] 6; JSON.MGET A B C $; SWAPDB 0 1; DBSIZE; SWAPDB 1 1; SWAPDB 1 0; SWAPDB 0 x
    """,
}


def plain(reply):
    if isinstance(reply, list):
        return list(map(plain, reply))
    return f"-{reply}" if isinstance(reply, Exception) else reply


def transcript(shards, in_transactions):
    """Returns each command with its reply, and the keys after each history."""
    found = []
    with Sim(nodes=1, shards=shards) as sim:
        client = sim.connect("a")
        for history in HISTORIES.values():
            for line in history.strip().replace("\n", ";").split(";"):
                command = [KEYS.get(word, word) for word in line.split()]
                pipeline = ["MULTI", command, "EXEC"] if in_transactions else [command]
                found.append((line, plain(client.pipeline(*pipeline))))
            found += [(name, client.pipeline(f"DUMP {key}", f"PEXPIRETIME {key}")) for name, key in KEYS.items()]
            client("FLUSHALL")
    return found


@pytest.mark.parametrize("in_transactions", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_multi_key_commands_have_the_same_replies_and_effects_on_three_shards(in_transactions):
    for on_three, on_one in zip(transcript(3, in_transactions), transcript(1, in_transactions), strict=True):
        assert on_three == on_one
