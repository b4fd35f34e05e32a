"""The benchmark plan: the workloads, and the systems that they run against."""

import re
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import partial
from hashlib import sha1
from pathlib import Path

from tests.bench import peers

# Scripts used by locks and rate limiters. Without Lua they would be GET and DEL, GET and EXPIRE, and INCR.
_IF_OWNER = "if redis.call('get', KEYS[1]) ~= ARGV[1] then return 0 end "
SCRIPTS = {
    "unlock": _IF_OWNER + "return redis.call('del', KEYS[1])",
    "extend": _IF_OWNER + "return redis.call('pexpire', KEYS[1], ARGV[2])",
    "limit": "local n = redis.call('incr', KEYS[1]) if n == 1 then redis.call('pexpire', KEYS[1], 60000) end return n",
}
SHAS = {name: sha1(text.encode(), usedforsecurity=False).hexdigest() for name, text in SCRIPTS.items()}

# Other commands use prefixed keys, so the keys that GET reads keep the values that SET wrote.
COMMANDS = {
    "set": "SET %k %v",
    "setex": "SET session:%k %v EX 3600",
    "setnx": "SETNX %n %v",
    "get": "GET %k",
    "incr": "INCR counter:%k",
    "expire": "EXPIRE %o 3600",
    "del": "DEL %o",
    "append": "APPEND log:%k x",
    "mset10": "MSET" + 10 * " %k %v",
    "unlock": f"EVALSHA {SHAS['unlock']} 1 %o %v",
    "extend": f"EVALSHA {SHAS['extend']} 1 %o %v 3600000",
    "limit": f"EVALSHA {SHAS['limit']} 1 rate:%k",
}


CREATE_USER = "ACL SETUSER app on >secret ~app:* +@all -@dangerous"
_AUTH, _SELECT = "AUTH app secret", "SELECT 1"


@dataclass(frozen=True)
class Profile:
    """A *client profile*: the commands that a client sends when it connects, and whether it uses TLS."""

    setup: tuple[str, ...] = ()
    tls: bool = False


PROFILES = {
    "default": Profile(),
    "user": Profile((_AUTH,)),
    "database": Profile((_SELECT,)),
    "user-database": Profile((_AUTH, _SELECT)),
    "tls": Profile(tls=True),
    "production": Profile((_AUTH, _SELECT), tls=True),
    "tracking": Profile(("CLIENT TRACKING ON",)),
}


def prefix_keys(template: str) -> str:
    """Gives the keys of a workload's template the prefix that CREATE_USER allows."""
    template = re.sub(r"(\S*%[knc])", r"app:\1", template)
    return re.sub(r" (events|leaderboard) ", r" app:\1 ", template)


@dataclass(frozen=True)
class Cell:
    """A benchmarked command. It uses load.c's placeholders, plus %o for an existing key that is used only once.

    `connections` overrides the benchmark's number of clients.
    """

    title: str
    command: str
    pipeline: int
    connections: int | None = None

    @property
    def name(self) -> str:
        return f"{self.title} p{self.pipeline}"


def choose_cells(commands: str, pipelines: str) -> list[Cell]:
    """Parses comma-separated command names or templates, and pipeline depths, into cells. Raises ValueError."""
    if not re.fullmatch(r"[1-9]\d*(,[1-9]\d*)*", pipelines):
        raise ValueError(f"pipelines are numbers such as 1,16; not {pipelines}")
    chosen = []
    for command in filter(None, map(str.strip, commands.split(","))):
        if command.isalnum() and command.islower() and command not in COMMANDS:
            raise ValueError(f"no such command: {command}; there are {', '.join(COMMANDS)}, and templates: GET %k")
        chosen += [Cell(command, COMMANDS.get(command, command), int(pipeline)) for pipeline in pipelines.split(",")]
    if not chosen:
        raise ValueError("give commands, separated by commas")
    return chosen


@dataclass(frozen=True)
class Row:
    """One system under test.

    With `wait_replicas`, each batch of writes is followed by a WAIT, or by a WAITAOF with `wait_aof` too. `etcd` means
    that the system takes etcd's gRPC calls instead of commands.
    """

    name: str
    title: str
    start: Callable[[Path], AbstractContextManager[peers.Target]]
    wait_replicas: int = 0
    wait_aof: bool = False
    etcd: bool = False
    profile: Profile = PROFILES["default"]


def profile_row(name: str, start: Callable[..., AbstractContextManager[peers.Target]], profile: str) -> Row:
    """Returns a row for one server whose clients have the named profile."""
    return Row(name, name, partial(start, tls=PROFILES[profile].tls), profile=PROFILES[profile])


# The rows that `side_by_side` returns, by number of nodes.
SIDES = {
    1: "1 node, 1 shard; redis-server",
    3: "3 nodes, 1 shard, client at the leader; redis-server with 2 replicas, WAIT 1 after what writes",
}


def parse_options(text: str) -> dict[str, str]:
    """Parses "name value, name value" into environment variables without the RESPKV_ prefix. Raises ValueError."""
    options = {}
    for option in filter(None, map(str.strip, text.split(","))):
        found = re.fullmatch(r"([a-z][a-z0-9-]*) +(.+)", option)
        if found is None:
            raise ValueError(f'an option is a name and a value, such as "huge-pages no"; not "{option}"')
        options[found[1].upper().replace("-", "_")] = found[2]
    if fixed := options.keys() & {"APPENDFSYNC", "CLUSTER_SHARDS", "CLUSTER_REPLICAS", "DIR", "PORT"}:
        raise ValueError(f"the benchmark sets {min(fixed).lower().replace('_', '-')} itself; leave this option out")
    return options


def side_by_side(nodes: int, against: Path | None, **options: str) -> list[Row]:
    """Returns rows for respkv, the respkv version in the folder `against` if given, with `options`, and redis-server.

    Three nodes have one shard, and the client connects to its leader, because leadership would otherwise move to the
    client's node.
    """
    if nodes == 1:
        start = peers.start_respkv_single
        redis = Row("redis", "redis", peers.start_redis)
    else:
        start = partial(peers.start_respkv_cluster, shards=1, appendfsync="always")
        redis = Row("redis", "redis", peers.start_redis_replicated, wait_replicas=1)
    other = [] if against is None else [Row("other", "other", partial(start, code=against, **options))]
    return [Row("respkv", "respkv", start), *other, redis]


@dataclass(frozen=True)
class RowGroup:
    """Rows whose servers run at the same time, and the rounds in which they are measured."""

    rows: Sequence[Row]
    rounds: Sequence[int]


def one_by_one(rows: Sequence[Row], rounds: int) -> list[RowGroup]:
    """Returns groups in which each row runs alone and is restarted for every round."""
    return [RowGroup([row], [number]) for number in range(1, rounds + 1) for row in in_order(rows, number)]


def in_order(rows: Sequence[Row], round_number: int) -> Sequence[Row]:
    """Returns the rows in the order of a round, which is reversed in every second round."""
    return rows if round_number % 2 else rows[::-1]


# ---- plain SET and GET ----


@dataclass(frozen=True)
class Ratio:
    """`row` divided by `peer` in each of `cells`."""

    title: str
    row: str
    peer: str
    cells: Sequence[Cell]


SETS = [Cell("SET", COMMANDS["set"], pipeline) for pipeline in (1, 16)]
GETS = [Cell("GET", COMMANDS["get"], pipeline) for pipeline in (1, 16)]
CELLS = (*SETS, *GETS)

# In measurement order: the two rows of every ratio are adjacent.
ROWS = (
    Row("respkv-1n", "respkv, 1 node, 1 shard, always", peers.start_respkv_single),
    Row("redis", "redis-server, always", peers.start_redis),
    Row(
        "respkv-3n1s",
        "respkv, 3 nodes, 1 shard, always; client at the leader",
        partial(peers.start_respkv_cluster, shards=1, appendfsync="always"),
    ),
    Row("redis-wait", "redis-server + 2 replicas, always; SETs then WAIT 1", peers.start_redis_replicated, 1),
    Row(
        "respkv-3n3s",
        "respkv, 3 nodes, 3 shards, always; client at one node",
        partial(peers.start_respkv_cluster, shards=3, appendfsync="always"),
    ),
    Row(
        "respkv-3n3s-no",
        "respkv, 3 nodes, 3 shards, appendfsync no; client at one node",
        partial(peers.start_respkv_cluster, shards=3, appendfsync="no"),
    ),
)

RATIOS = (
    Ratio("3 nodes 1 shard / redis + WAIT 1", "respkv-3n1s", "redis-wait", SETS),
    Ratio("3 nodes 3 shards / redis + WAIT 1", "respkv-3n3s", "redis-wait", SETS),
    Ratio("1 node / redis always", "respkv-1n", "redis", SETS),
    Ratio("3 nodes 1 shard / redis GET", "respkv-3n1s", "redis", GETS),
)
