"""Tests that ACL users, databases and CLIENT TRACKING take the batched route, and behave as on the general route."""

from __future__ import annotations

import random
from unittest.mock import patch

import pytest

from respkv.server.dispatch.general import GeneralRoute
from tests.sim.cluster import Sim
from tests.support.seeds import seeds

BATCHED, GENERAL = 10_000_000, 999  # a slow log threshold below one millisecond forces the general route
KEYS = ("app:a", "app:b", "app:{t}1", "app:{t}2", "app:", "ap", "log:a", "log:b", "other", "\0low")
KEY_RULES = ("~app:*", "%R~log:*", "%W~log:*", "~log:?", "%R~*", "~other", "~a*:b", "(~log:* +@write)", "(~* +get)")
COMMAND_RULES = (
    "-@dangerous",
    "-@write",
    "-@hash",
    "-get",
    "-incr",
    "-eval",
    "db=0",
    "db=0,3",
    "-set +set|app:a",
    "-watch",
    "-blpop",
    "-publish",
)
TRANSACTION_RULES = ("-multi", "-exec", *[""] * 10)
COMMANDS = """
GET %k|GET %k|GET %k|get %k|SET %k 1|SET %k 2|set %k 3|SET %k 4 EX 1000|SET %k 5 GET|INCR %k|APPEND %k 0|STRLEN %k
DEL %k|DEL %k %k|EXISTS %k %k|MGET %k %k|MSET %k 1 %k 2|HSET %k f v|HGETALL %k|GETDEL %k|XPENDING %k g|GET|INCR %k x
EVAL redis.call('SET',KEYS[1],7) 1 %k|EVAL redis.call('GET',ARGV[1]) 1 %k %k
RENAME %k %k|LMOVE %k %k LEFT RIGHT|RPUSH %k 1 2|lmpop 2 %k %k LEFT|BLPOP %k %k 0.01|BLMOVE %k %k LEFT LEFT 0.01
BITOP OR %k %k|ZUNION 2 %k %k|ZUNION 3 %k|ZINTERSTORE %k 1 %k|LCS %k %k|PUBLISH news m|PUBLISH secret m|PUBLISH news
XADD %k 1-* f v|XREAD STREAMS %k %k 0 0|XREAD BLOCK 10 STREAMS %k 0|XREAD STREAMS %k|XGROUP CREATE %k g 0 MKSTREAM
XREADGROUP GROUP g c STREAMS %k >|XREADGROUP GROUP g c BLOCK 10 STREAMS %k >|EVAL redis.call('DEL',KEYS[2]) 2 %k %k
WATCH %k %k|WATCH|UNWATCH|MULTI x|BRPOP %k x
""".replace("\n", "|").strip("|").split("|")  # fmt: skip
WRITES = ("SET %k 1", "set %k 2", "INCR %k")
LOOKUPS = ("keyspace_hits", "keyspace_misses")
TRACKING = ("ON", "ON NOLOOP", "ON OPTIN", "ON OPTOUT", "ON BCAST NOLOOP", "OFF")


def set_user(rng):
    rules = [*rng.sample(KEY_RULES, rng.randint(0, 2)), *rng.sample(COMMAND_RULES, rng.randint(0, 2))]
    rules.append(rng.choice(TRANSACTION_RULES))
    defaults = "clearselectors resetkeys resetchannels &news alldbs +@all ~app:*"
    return f"ACL SETUSER app {defaults} {' '.join(rules).strip()} +acl"


def fill(rng, template, keys=KEYS):
    return " ".join(rng.choice(keys) if word == "%k" else word for word in template.split())


def transaction(rng):
    """Returns a transaction. Most use one key, so that they stay on one shard. DISCARD ends it if EXEC is denied."""
    keys = rng.choice((KEYS, *([key] for key in KEYS[:4])))
    watch = [fill(rng, "WATCH %k", keys), *[fill(rng, "SET %k 9")] * rng.randint(0, 1)] * (rng.random() < 0.3)
    commands = [fill(rng, rng.choice(COMMANDS), keys) for _ in range(rng.randint(0, 3))]
    commands += ["PUBLISH news m"] * (rng.random() < 0.3)
    rng.shuffle(commands)
    return [*watch, rng.choice(("MULTI", "multi")), *commands, "EXEC", "DISCARD"]


def conversation(rng):
    """Returns pipelines, in which the client also changes its own user, database and tracking mode."""
    changes = (
        lambda: [set_user(rng)],
        lambda: [f"SELECT {rng.choice((0, 3, 5))}"],
        lambda: ["CLIENT TRACKING OFF", f"CLIENT TRACKING {rng.choice(TRACKING)}"],
        lambda: [f"CLIENT CACHING {rng.choice(('YES', 'NO'))}"],
    )
    pipelines = [[set_user(rng)]]
    for _ in range(120):
        templates, pipeline = rng.choice((COMMANDS, COMMANDS, WRITES, WRITES[:2])), []
        for _ in range(rng.choice((1, 1, 3, 8))):
            pipeline += rng.choice(changes)() if rng.random() < 0.1 else [fill(rng, rng.choice(templates))]
            pipeline += transaction(rng) if rng.random() < 0.15 else []
        pipelines.append(pipeline)
    return pipelines


def log_in(sim, name, rules="+@all ~app:*", cluster_view=False):
    assert sim.call(name, f"ACL SETUSER app on >secret {rules}") == b"OK"
    sim.wait_caught_up()
    wire = sim.connect(name, cluster_view=cluster_view)
    assert isinstance(wire("HELLO 3 AUTH app secret"), dict)
    return wire


def is_invalidation(reply):
    return isinstance(reply, list) and reply[:1] == [b"invalidate"]


def observe(pipelines, slower_than_us, nodes, shards, cluster_view):
    """Returns the replies, the ACL log, the command statistics and the stored keys."""
    with Sim(nodes=nodes, shards=shards, slowlog_slower_than_us=slower_than_us, cluster_databases=16) as sim:
        name, replies = sim.running[-1], []
        wire = log_in(sim, name, cluster_view=cluster_view)
        for pipeline in pipelines:
            wire.send(*pipeline)
            for command in pipeline:
                while is_invalidation(reply := wire.reply()):
                    pass
                replies.append((command, repr(reply)))
        sim.wait_caught_up()
        fields = ("reason", "context", "object", "username", "count")
        denials = sorted(repr([entry[field] for field in fields]) for entry in sim.client(name).acl_log(128))
        stats = {
            command: (found["calls"], found["rejected_calls"], found["failed_calls"])
            for command, found in sim.client(name).info("commandstats").items()
        }
        lookups = [sum(int(sim.info(each)[field]) for each in sim.running) for field in LOOKUPS]
        clients = [sim.client(name, db=database) for database in (0, 3, 5)]
        return replies, denials, stats, lookups, [(client.mget(KEYS), sorted(client.keys())) for client in clients]


@pytest.mark.sample(4)
@pytest.mark.parametrize(
    ("nodes", "shards", "cluster_view"), [(1, 1, False), (1, 3, False), (3, 3, False), (1, 1, True), (3, 3, True)]
)
@pytest.mark.parametrize("seed", seeds(quick=1, total=4))
def test_both_routes_agree_on_random_users_and_commands(seed, nodes, shards, cluster_view):
    pipelines = conversation(random.Random(f"{seed} {nodes} {shards}"))
    batched, general = (observe(pipelines, threshold, nodes, shards, cluster_view) for threshold in (BATCHED, GENERAL))
    for found, expected in zip(batched, general, strict=True):
        assert found == expected
    assert batched[1], "no command was denied"


@pytest.mark.parametrize("shards", [1, 3])
@pytest.mark.parametrize("setting", ["PING", "SELECT 1", "CLIENT TRACKING ON OPTIN", "CLIENT TRACKING ON NOLOOP"])
def test_a_restricted_user_takes_the_batched_route(setting, shards):
    script = "EVAL redis.call('INCR',KEYS[1]) 1 app:n"
    two_keys = "EVAL redis.call('DEL',KEYS[2]) 2 app:{q}2 app:{q}3"
    with Sim(nodes=1, shards=shards) as sim:
        wire = log_in(sim, "a", "~app:* &news +@all -@dangerous")
        wire.pipeline(
            setting, script, two_keys
        )  # with several shards, a script is batched once it has stayed on its shard
        with patch.object(GeneralRoute, "dispatch", autospec=True, side_effect=GeneralRoute.dispatch) as general:
            commands = "SET app:a 1", "INCR app:a", "GET app:a", "STRLEN app:a", script, "GET app:n"
            assert list(map(wire, commands)) == [b"OK", 2, b"2", 1, None, b"2"]
            assert wire.pipeline("SET app:b 1", "SET app:c 2") == [b"OK", b"OK"]
            assert wire.pipeline("GET app:b", "INCR app:c", "GET app:c") == [b"1", 3, b"3"]
            replies = wire.pipeline("MULTI", "INCR app:c", "GET app:c", "EXEC", "MULTI", "GET app:c", "EXEC")
            assert replies == [b"OK", b"QUEUED", b"QUEUED", [4, b"4"], b"OK", b"QUEUED", [b"4"]]
            assert wire.pipeline("MULTI", "GET app:b", "EXEC") == [b"OK", b"QUEUED", [b"1"]]
            step = -1 if "TRACKING" in setting else 1  # a message before a reported write takes the general route
            queued = ["PUBLISH news m", "INCR app:c"][::step]
            replies = wire.pipeline("WATCH app:c", "GET app:c", "MULTI", *queued, "EXEC")
            assert replies == [b"OK", b"4", b"OK", b"QUEUED", b"QUEUED", [0, 5][::step]]
            assert wire.pipeline("RPUSH app:{q} 1 2 3", "BLPOP app:{q} 0") == [3, [b"app:{q}", b"1"]]
            assert wire("BLMOVE app:{q} app:{q}2 LEFT LEFT 0") == b"2"
            assert wire("LMPOP 2 app:{q}0 app:{q} LEFT") == [b"app:{q}", [b"3"]]
            assert wire.pipeline("XADD app:s 1 f v", "XREAD STREAMS app:s 1", "XREAD STREAMS app:s 1") == [
                b"1-0",
                None,
                None,
            ]
            if shards == 1 or "OPTIN" not in setting:  # otherwise the script waits for the invalidation, unmerged
                assert wire.pipeline("SET app:{q}3 1", two_keys) == [b"OK", None]
            assert wire("MGET app:a app:b app:c app:n") == [b"2", b"1", b"5", b"2"]
            assert not general.called
            assert str(wire("GET other")).startswith("NOPERM")


@pytest.mark.parametrize("shards", [1, 3])
@pytest.mark.parametrize("read", ["GET app:a", "STRLEN app:a", "EVAL redis.call('GET',KEYS[1]) 1 app:a"])
def test_a_batched_read_is_invalidated_by_the_writes_of_others(read, shards):
    with Sim(nodes=1, shards=shards) as sim:
        wire, writer = log_in(sim, "a"), sim.client("a", db=1)
        wire.pipeline("SELECT 1", read, "CLIENT TRACKING ON NOLOOP")
        wire(read)
        assert wire("SET app:a 1") == b"OK"
        assert wire.pipeline("SET app:a 2", "SET app:a 3") == [b"OK", b"OK"]
        sim.run(0.1)
        assert not wire.has_reply
        writer.set("app:a", 4)
        assert wire.reply() == [b"invalidate", [b"app:a"]]


@pytest.mark.parametrize("rules", ["+@all ~app:*", "+@all ~* &*"])
@pytest.mark.parametrize("database", [0, 1])
def test_a_get_of_a_key_that_is_too_long_is_refused(database, rules):
    with Sim(nodes=1) as sim:
        wire = log_in(sim, "a", rules)
        wire(f"SELECT {database}")
        key = "app:" + "k" * 70_000
        assert str(wire(f"GET {key}")) == str(wire(f"STRLEN {key}")) != "None"


def test_a_pipelined_transaction_is_applied_once_across_a_failover():
    with Sim(nodes=3) as sim:
        leader = sim.leader()
        wire = log_in(sim, sim.running.replace(leader, "")[0])
        wire("SELECT 1")
        transaction = "MULTI", "INCR app:a", "INCR app:b", "EXEC"
        wire.send(*transaction, *transaction, "GET app:a")
        sim.kill(leader)
        replies = [wire.reply() for _ in range(9)]
        assert (replies[3], replies[7], replies[8]) == ([1, 1], [2, 2], b"2")


def test_a_pipelined_transaction_respects_renamed_commands():
    with Sim(nodes=1, rename_command=('EXEC ""',)) as sim:
        replies = sim.connect("a").pipeline("MULTI", "SET a 1", "EXEC")
        assert "unknown command" in str(replies[2])
        assert sim.call("a", "GET a") is None
