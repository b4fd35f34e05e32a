"""Benchmarks the longest step of each node's event loop while it serves a request at the limits.

Every node leads one shard and has a replica of all. `tests.bench.timed_node` defines and measures the steps.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import hiredis

from respkv.resp.encoder import encode_commands
from respkv.resp.limits import Limits
from tests.bench import timed_node
from tests.support.cluster import NodeProcess, TestCluster, running_cluster

TARGET_MS = 250
TIMEOUT_S = 300.0
ITEMS = Limits().max_array - 16  # leaves room for the other arguments
VALUE_BYTES = Limits().max_bulk_bytes

# The first case of a family creates the data for the others. In a request:
#   @key      is a key of shard 0; other keys are spread over the shards
#   <words>   are repeated up to the limit on arguments, or `<words>N` N times; # is the number of the repetition
#   $N        is a value of 1/N of the largest size
#   COUNT     is the number of repetitions, LAST the highest bit offset, and DOCUMENT 30 MB of JSON
#   DUMPED    is the reply to the previous command
#   ;         separates commands, and ~ is a space within an argument
FAMILIES = {
    "strings": {
        "set": "SET @s $1",
        "get": "GET @s",
        "setrange": "SETRANGE @s 0 $2",
        "set-ex": "SET @t $1 EX 1000",
        "lcs": "MSET @a $200000 @b $200000 ; LCS @a @b IDX",
    },
    "bitmaps": {
        "setbit": "SETBIT @b LAST 1",
        "bitcount": "BITCOUNT @b ; BITPOS @b 1",
        "bitop": "BITOP NOT @c @b",
        "bitfield": "BITFIELD @f <INCRBY u8 # 1>",
    },
    "hyperloglog": {"pfadd": "PFADD @p <#>", "pfmerge": "PFMERGE @q <@p>2000", "pfcount": "PFCOUNT <@p#>"},
    "bloom": {
        "bf-madd": "BF.RESERVE @f 0.01 72500000 ; BF.MADD @f <#>200000",
        "bf-mexists": "BF.MEXISTS @f <#>200000",
        "bf-copy": "COPY @f @g",
        "bf-restore": "DUMP @f ; RESTORE @h 0 DUMPED",
    },
    "hashes": {
        "hset": "HSET @h <f# #>",
        "hgetall": "HGETALL @h",
        "hmget": "HMGET @h <f#>",
        "hexpire": "HEXPIRE @h 1000 FIELDS COUNT <f#>",
        "hsetex": "HSETEX @e EX 1000 FIELDS COUNT <f# #>",
        "hdel": "HDEL @h <f#>",
    },
    "lists": {
        "rpush": "RPUSH @l <#>",
        "lrange": "LRANGE @l 0 -1",
        "lrem": "LPOS @l absent ; LREM @l 0 absent",
        "sort": "SORT @l DESC STORE @m",
        "lpop": "LPOP @l 2000000",
    },
    "sets": {
        "sadd": "SADD @s <#>",
        "smembers": "SMEMBERS @s",
        "sunionstore": "SUNIONSTORE @t @s @s",
        "sunion": "SUNION <@s#>",
        "copy": "COPY @s @c ; DEL @c",
        "restore": "DUMP @s ; RESTORE @r 0 DUMPED",
        "srem": "SREM @s <#>",
    },
    "sorted-sets": {
        "zadd": "ZADD @z <# m#>",
        "zrange": "ZRANGE @z 0 -1 WITHSCORES",
        "zunionstore": "ZUNIONSTORE @y 2 @z @z",
        "zunion": "ZUNION COUNT <@z#>",
        "zpopmin": "ZPOPMIN @z 2000000",
    },
    "geo": {"geoadd": "GEOADD @g <13.# 52.# m#>", "geosearch": "GEOSEARCH @g FROMLONLAT 13 52 BYRADIUS 500 km ASC"},
    "streams": {
        "xadd": "XADD @x 1-1 <f# #>",
        "xreadgroup": "XGROUP CREATE @x g 0 ; XREADGROUP GROUP g c STREAMS @x >",
        "xack": "XACK @x g <1-#>",
        "xdel": "XDEL @x <1-#>",
    },
    "keys": {
        "mset": "MSET <@k# #>",
        "mget": "MGET <@k#>",
        "keys": "KEYS *",
        "del": "DEL <@k#>",
        "mset-shards": "MSET <k# #>",
        "del-shards": "DEL <k#>",
    },
    "transactions": {"exec": "MULTI ; <INCR @n ;>300000 EXEC", "exec-keys": "MULTI ; <HSET @h# f v ;>100000 EXEC"},
    "scripts": {
        "eval": "EVAL return~ARGV 0 <#>",
        "eval-writes": "EVAL for~i=1,#ARGV~do~redis.call('SET',KEYS[1]..i,i)~end 1 @k <#>200000",
    },
    "pubsub": {"publish": "PUBLISH c $1", "subscribe": "SUBSCRIBE <c#>"},
    "json": {"json.set": "JSON.SET @d $ DOCUMENT", "json.get": "JSON.GET @d $..n"},
    "search": {
        "index": "FT.CREATE i PREFIX 1 d: SCHEMA n NUMERIC t TEXT ; <HSET d:# n # t word~w# ;>10000 PING",
        "ft.search": "FT.SEARCH i word SORTBY n LIMIT 0 10000 TIMEOUT 0",
        "ft.aggregate": "FT.AGGREGATE i * GROUPBY 1 @n REDUCE COUNT 0 TIMEOUT 0",
    },
}


@dataclass
class Result:
    """One case. `steps_ms` has the longest step of each node, starting with shard 0's leader."""

    name: str
    seconds: float
    steps_ms: list[int]
    has_new_term: bool
    error: str

    def row(self) -> str:
        steps = (f"**{ms}**" if ms > TARGET_MS else str(ms) for ms in self.steps_ms)
        notes = filter(None, ["ELECTION" * self.has_new_term, self.error])
        return f"| {self.name} | {self.seconds:.1f} | {' | '.join(steps)} | {'; '.join(notes)} |"


def header(nodes: int) -> str:
    columns = ["Case", "Seconds", "Leader, ms", *(f"Follower {n}, ms" for n in range(1, nodes)), "Notes"]
    return f"| {' | '.join(columns)} |\n|{' --- |' * len(columns)}"


def choose(only: str) -> list[dict[str, str]]:
    """Returns the cases that `only` names, by family. Raises ValueError for an unknown name."""
    names = set(filter(None, only.split(","))) or set(FAMILIES)
    if unknown := names.difference(FAMILIES, *FAMILIES.values()):
        raise ValueError(f"no such family or case: {', '.join(sorted(unknown))}; see FAMILIES in {__file__}")
    return [
        {name: cases[name] for at, name in enumerate(cases) if not at or {family, name} & names}
        for family, cases in FAMILIES.items()
        if names & {family, *cases}
    ]


def _commands(request: str, tag: str, scale: float) -> Iterator[list[bytes]]:
    """Expands a request of `FAMILIES`."""
    if not request.startswith("FT."):
        request = request.replace("@", tag)
    if group := re.search(r"<(.+)>(\d*)", request):
        count = max(1, int(scale * int(group[2] or ITEMS // len(group[1].split()))))
        repeated = " ".join([group[1].replace("#", str(number)) for number in range(count)])
        request = request[: group.start()].replace(" COUNT ", f" {count} ") + repeated + request[group.end() :]
    for command in request.encode().split(b";"):
        words = command.split()
        for at, word in enumerate(words[:8]):
            if word == b"DOCUMENT":
                words[at] = b"[%b]" % b",".join([b'{"n":1234567,"s":"abcdefghi"}'] * int(scale * 1_000_000))
            elif word == b"LAST":
                words[at] = b"%d" % (scale * VALUE_BYTES * 8 - 1)
            elif re.fullmatch(rb"\$\d+", word):
                words[at] = b"v" * int(scale * VALUE_BYTES / int(word[1:]))
            else:
                words[at] = word.replace(b"~", b" ")
        yield words


def _send(node: NodeProcess, commands: list[list[bytes]]) -> str:
    """Sends `commands` in pipelines, and returns the first error or an empty string."""
    reader, replies = hiredis.Reader(), list[Any]()
    size = 1 if b"DUMPED" in commands[-1][:8] else 1000
    with node.connect(TIMEOUT_S) as sock:
        for start in range(0, len(commands), size):
            batch = commands[start : start + size]
            if batch[0][-1] == b"DUMPED":
                batch[0][-1] = replies[-1]
            sock.sendall(encode_commands(batch))
            replies.clear()
            while len(replies) < len(batch):
                if (reply := reader.gets()) is not False:
                    replies.append(reply)
                elif data := sock.recv(1 << 20):
                    reader.feed(data)
                else:
                    return "the connection was closed"
            if errors := [reply for reply in replies if isinstance(reply, hiredis.ReplyError)]:
                return str(errors[0])[:80]
    return ""


def _terms(cluster: TestCluster) -> list[str]:
    return [fields["term"] for node in cluster.nodes for fields in node.shards().values()]


def _run(cluster: TestCluster, name: str, commands: list[list[bytes]], via: int) -> Result:
    cluster.wait_preferred_leaders()
    terms, logged, began = _terms(cluster), [len(node.log()) for node in cluster.nodes], time.monotonic()
    error = _send(cluster.nodes[via], commands)
    seconds = time.monotonic() - began
    cluster.wait_settled()
    has_new_term = _terms(cluster) != terms
    logs = [node.log()[start:] for node, start in zip(cluster.nodes, logged, strict=True)]
    steps_ms = [max(map(int, re.findall(rf"{timed_node.PREFIX}(\d+)", log)), default=0) for log in logs]
    return Result(name, seconds, steps_ms, has_new_term, error)


def measure(
    directory: Path, families: list[dict[str, str]], *, nodes: int, via: int, scale: float, port: int = 0
) -> Iterator[Result]:
    """Runs the cases on one cluster, through the node with the index `via`."""
    options = {"JOURNAL_SEGMENT_BYTES": "64mb", "SEGMENT_BYTES": "128mb", "CLUSTER_FOLLOW_CLIENTS": "no"}
    options["CLUSTER_TIMEOUT_MS"] = "60000"  # only the election timeout is under test
    with running_cluster(directory, nodes, nodes, start=False, port=port, **options) as cluster:
        for node in cluster.nodes:
            node.launcher = timed_node.__name__
        cluster.start()
        for node in cluster.nodes:
            node.signal(timed_node.START)
        tag = cluster.keys_of_shard(0, 1, "")[0].removesuffix("0")
        for cases in families:
            for name, request in cases.items():
                yield _run(cluster, name, list(_commands(request, tag, scale)), via)
            cluster.nodes[0].call("FLUSHALL", timeout_s=TIMEOUT_S)
