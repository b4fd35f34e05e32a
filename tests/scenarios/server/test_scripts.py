"""Tests Lua scripts: calls, replies, side effects and the script cache."""

from __future__ import annotations

from hashlib import sha1
from typing import Any

import pytest
import redis

from respkv.keyspace.system import USERS, script_key, system_key
from tests.sim.cluster import Sim
from tests.support.wire import Wire


@pytest.fixture
def client(sim: Sim) -> redis.Redis:
    return sim.client("a")


SETS_TWO = "redis.call('set', 'a', 1) return redis.call('set', 'b', 1)"
OTHER_SLOT, NOT_LOCAL = "keys that do not hash to the same slot", "non local key in a cluster node"


@pytest.mark.parametrize(("command", "outcome"), [
    (["EVAL", SETS_TWO, 0], "OK"),
    (["EVAL", SETS_TWO, 1, "c"], "OK"),
    (["EVAL", "#!lua\n" + SETS_TWO, 0], OTHER_SLOT),
    (["EVAL", "#!lua\nreturn redis.call('set', 'b', 1)", 1, "a"], OTHER_SLOT),
    (["EVAL", "#!lua\nreturn redis.call('set', '{a}b', 1)", 1, "a"], "OK"),
    (["EVAL", "#!lua flags=allow-cross-slot-keys\n" + SETS_TWO, 1, "a"], "OK"),
    (["EVAL", "#!lua flags=no-cluster\nreturn 1", 0], "'no-cluster' flag is set"),
    (["EVAL", "return redis.call('mget', 'a', 'b')", 0], NOT_LOCAL),
    (["EVAL_RO", "return redis.call('mget', 'a', 'b')", 1, "a"], NOT_LOCAL),
    (["EVAL", "return redis.call('select', 1)", 0], "SELECT is not allowed in cluster mode"),
    (["FCALL", "two", 1, "a"], OTHER_SLOT),
    (["FCALL", "alone", 0], "'no-cluster' flag is set"),
])  # fmt: skip
def test_scripts_follow_redis_cluster_rules_on_the_cluster_port(
    sim: Sim, client: redis.Redis, command: list[Any], outcome: str
) -> None:
    client.function_load(
        f"#!lua name=rules\nredis.register_function('two', function(k, a) {SETS_TWO} end)\n"
        "redis.register_function{function_name='alone', callback=function() return 1 end, flags={'no-cluster'}}",
        replace=True,
    )
    with sim.client("a", cluster_view=True, decode_responses=True) as clustered:
        try:
            answer = str(clustered.execute_command(*command))
        except redis.ResponseError as error:
            answer = str(error)
    assert outcome in answer
    client.execute_command(*command)  # the standalone port does not enforce these rules


@pytest.mark.parametrize(("keys", "args"), [(1, 999), (1, 1000), (0, 8000), (9000, 0), (3, 100_000)])
def test_a_script_receives_any_number_of_keys_and_arguments(client: redis.Redis, keys: int, args: int) -> None:
    words = list(range(keys + args))
    script = "return {#KEYS, #ARGV, KEYS[#KEYS] or '', ARGV[1] or '', ARGV[#ARGV] or ''}"
    ends = [str(word).encode() for word in (*words[:keys][-1:], *words[keys:][:1], *words[keys:][-1:])]
    found = client.eval(script, keys, *words)
    assert found[:2] == [keys, args]
    assert [word for word in found[2:] if word] == ends


def test_a_script_sees_its_own_writes(client: redis.Redis) -> None:
    script = """
        local before = redis.call('GET', KEYS[1])
        redis.call('SET', KEYS[1], ARGV[1])
        redis.call('RPUSH', 'undeclared', before, ARGV[1])
        local items = redis.call('LRANGE', 'undeclared', 0, -1)
        return {before, redis.call('GET', KEYS[1]), items, redis.call('TTL', 'none')}
    """
    client.set("a", "1")
    assert client.eval(script, 1, "a", "2") == [b"1", b"2", [b"1", b"2"], -2]
    assert client.get("a") == b"2"


@pytest.mark.parametrize(
    ("script", "error"),
    [
        ("return redis.call('nosuch')", "Unknown Redis command called from script"),
        ("return redis.call('get')", "Wrong number of args calling Redis command from script"),
        ("return redis.call('multi')", "This Redis command is not allowed from script"),
        ("x = 1", "Attempt to modify a readonly table"),
        ("error('boom')", "user_script:1: boom"),
        ("return (", "Error compiling script"),
    ],
)
def test_script_errors_match_redis(client: redis.Redis, script: str, error: str) -> None:
    with pytest.raises(redis.ResponseError, match=error):
        client.eval(script, 0)


def test_scripts_stay_cached_until_script_flush(client: redis.Redis) -> None:
    sha = client.script_load("return 'loaded'")
    client.flushall()
    assert client.script_exists(sha, "f" * 40) == [True, False]
    assert client.evalsha(sha.upper(), 0) == b"loaded"
    client.script_flush()
    with pytest.raises(redis.exceptions.NoScriptError):
        client.evalsha(sha, 0)


def test_eval_ro_rejects_writes(client: redis.Redis) -> None:
    client.set("a", "x")
    assert client.eval_ro("return redis.call('GET', KEYS[1])", 1, "a") == b"x"
    with pytest.raises(redis.ResponseError, match="Write commands are not allowed from read-only scripts"):
        client.eval_ro("return redis.call('SET', KEYS[1], 1)", 1, "a")


def test_a_redis_py_lock_is_exclusive(client: redis.Redis) -> None:
    lock = client.lock("lock", timeout=600)
    assert lock.acquire()
    assert not client.lock("lock", timeout=600).acquire(blocking=False)
    assert lock.extend(10)
    lock.release()
    assert client.lock("lock", timeout=600).acquire(blocking=False)


def test_acl_rules_apply_inside_scripts(sim: Sim, client: redis.Redis) -> None:
    rules = ["on", ">p", "~a*", "+eval", "+eval_ro", "+get", "+multi", "+exec"]
    client.execute_command("ACL", "SETUSER", "limited", *rules)
    limited = sim.client("a", username="limited", password="p")
    client.mset({"a": "1", "b": "2"})
    assert limited.eval("return redis.call('GET', 'a')", 0) == b"1"
    for call, why in (("'GET', 'b'", "can't access at least one of"), ("'DEL', 'a'", "can't run this command")):
        for command in ("EVAL", "eval", "Eval_RO"):
            with pytest.raises(redis.ResponseError, match=why):
                limited.execute_command(command, f"return redis.call({call})", 0)
        pipeline = limited.pipeline()
        with pytest.raises(redis.ResponseError, match=why):
            pipeline.eval(f"return redis.call({call})", 0).execute()
    assert limited.eval("return {redis.acl_check_cmd('GET', 'a'), redis.acl_check_cmd('GET', 'b')}", 0) == [1, None]
    assert client.mget("a", "b") == [b"1", b"2"]
    assert client.acl_log()[0]["context"] == "lua"


def test_scripts_see_the_same_redis_version_as_info(client: redis.Redis) -> None:
    version = client.info("server")["redis_version"]
    major, minor, patch = map(int, version.split("."))
    reply = client.eval("return {redis.REDIS_VERSION, redis.REDIS_VERSION_NUM}", 0)
    assert reply == [version.encode(), major * 65536 + minor * 256 + patch]


def test_scripts_and_libraries_can_use_valkeys_names(client: redis.Redis) -> None:
    names = "{server.SERVER_NAME, server.VALKEY_VERSION, server.VALKEY_VERSION_NUM}"
    expected = client.eval("return {'respkv', redis.REDIS_VERSION, redis.REDIS_VERSION_NUM}", 0)
    assert client.eval(f"return server == redis and __server__err__handler and {names}", 0) == expected
    function = "function() return {names, server.call('PING')} end"
    client.function_load(f"#!lua name=valkey\nlocal names = {names} server.register_function('f', {function})")
    assert client.fcall("f", 0) == [expected, b"PONG"]
    with pytest.raises(redis.ResponseError, match="readonly table"):
        client.eval("server.call = nil", 0)


def test_scripts_can_inspect_subscribers_and_the_cluster() -> None:
    with Sim(nodes=1, strict_standalone=False) as sim, sim.connect("a") as subscriber, sim.connect("a") as wire:

        def call(command: str) -> object:
            return wire([b"EVAL_RO", b"return redis.call(unpack(ARGV))", b"0", *command.encode().split()])

        subscriber("SUBSCRIBE inspected")
        assert call("PUBSUB NUMSUB inspected other") == [b"inspected", 1, b"other", 0]
        assert (wire("SELECT 3"), wire("SET counted 1")) == (b"OK", b"OK")
        slot = wire("CLUSTER KEYSLOT counted")
        assert call(f"CLUSTER GETKEYSINSLOT {slot} 9") == [b"counted"]
        same = ["PUBSUB CHANNELS insp*", "PUBSUB NUMPAT", "PUBSUB SHARDCHANNELS", "PUBSUB SHARDNUMSUB a", "OBJECT HELP"]
        same += ["CLUSTER KEYSLOT a", "CLUSTER MYID", "CLUSTER NODES", "CLUSTER SLOTS", "CLUSTER INFO", "SLOWLOG GET 0"]
        for command in same:
            assert call(command) == wire(command), command
        assert b"keys.count" in call("MEMORY STATS")


def test_script_show_returns_the_source(client: redis.Redis) -> None:
    sha = client.script_load("return 'shown'")
    assert client.execute_command("SCRIPT", "SHOW", sha.upper()) == b"return 'shown'"
    with pytest.raises(redis.exceptions.NoScriptError):
        client.execute_command("SCRIPT", "SHOW", "0" * 40)


def test_a_script_wakes_blocked_clients(sim: Sim, client: redis.Redis, wire: Wire) -> None:
    wire.send("BLPOP line 0")
    sim.run_until(lambda: int(client.info("clients")["blocked_clients"]) == 1, "a blocked client")
    client.eval("redis.call('RPUSH', 'line', 'x') redis.call('RPUSH', 'line', 'y')", 0)
    assert wire.reply() == [b"line", b"x"]
    assert client.lrange("line", 0, -1) == [b"y"]


def test_maxmemory_rejects_only_the_first_write_of_a_script(sim: Sim, client: redis.Redis) -> None:
    client.set("full", "1")
    client.config_set("maxmemory", 1)
    sim.run_until(lambda: refuses(client, "SET", "x", "1"), "a refusal")
    for script in ("return redis.call('SET', 'x', 1)", "#!lua\nreturn 1"):
        assert refuses(client, "EVAL", script, 0)
    assert client.eval("return redis.call('GET', 'full')", 0) == b"1"
    assert client.eval("#!lua flags=no-writes\nreturn 1", 0) == 1
    assert client.eval("#!lua flags=allow-oom\nreturn redis.call('SET', 'full', 2)", 0) == b"OK"
    assert client.eval("redis.call('DEL', 'full') return redis.call('SET', 'full', 3)", 0) == b"OK"


def refuses(client: redis.Redis, *args: Any) -> bool:
    try:
        client.execute_command(*args)
    except redis.exceptions.OutOfMemoryError:
        return True
    return False


def test_scripts_can_be_disabled() -> None:
    with Sim(nodes=1, enable_scripts=False) as sim, sim.connect("a") as wire:
        for name in ("EVAL", "EVALSHA", "EVAL_RO", "FCALL", "SCRIPT", "FUNCTION"):
            assert str(wire(f"{name} x 0")).startswith(f"ERR unknown command '{name}'")
        assert wire("PING") == b"PONG"


def test_acl_can_deny_all_scripts_or_only_new_ones(sim: Sim, client: redis.Redis) -> None:
    sha = client.script_load("return 1")
    no_new_ones = ["-eval", "-eval_ro", "-script", "-function"]
    for name, rules, may in (("none", ["-@scripting"], []), ("known", no_new_ones, [sha])):
        client.execute_command("ACL", "SETUSER", name, "on", ">p", "~*", "+@all", *rules)
        user = sim.client("a", username=name, password="p")
        for command in (["EVAL", "return 1", 0], ["EVAL_RO", "return 1", 0], ["SCRIPT", "LOAD", "return 1"],
                        ["FUNCTION", "LOAD", "x"], ["EVALSHA", sha, 0], ["EVALSHA_RO", sha, 0]):  # fmt: skip
            if command[1] in may:
                assert user.execute_command(*command) == 1
            else:
                with pytest.raises(redis.exceptions.NoPermissionError):
                    user.execute_command(*command)


def test_scripts_and_functions_survive_a_failover() -> None:
    with Sim(nodes=3, shards=1) as sim:
        client = sim.client("b")
        client.function_load("#!lua name=lib\nredis.register_function('set', function(k, a)"
                             " return redis.call('SET', k[1], a[1]) end)")  # fmt: skip
        sha = client.script_load("return redis.call('GET', KEYS[1])")
        assert client.fcall("set", 1, "a", "1") == b"OK"
        sim.kill("a")
        sim.leader()
        assert client.evalsha(sha, 1, "a") == b"1"
        assert client.fcall("set", 1, "a", "2") == b"OK"
        client.function_flush()
        sim.start("a")
        sim.wait_caught_up()
        with pytest.raises(redis.ResponseError, match="Function not found"):
            sim.client("a").fcall("set", 1, "a", "3")
        assert sim.client("a").evalsha(sha, 1, "a") == b"2"
        sim.wait_caught_up()
        assert len({sim.call(name, "DEBUG DIGEST SHARD 0") for name in "abc"}) == 1


def test_a_script_can_access_other_shards_but_no_internal_keys() -> None:
    with Sim(nodes=1, shards=3) as sim:
        client = sim.client("a")
        script = "return redis.call('SET', ARGV[1], 'x')"
        for key, why in ((system_key(USERS), "key exceeds"), (script_key(b"a"), "are reserved")):
            with pytest.raises(redis.ResponseError, match=why):
                client.eval(script, 0, key)
        pipeline = client.pipeline(transaction=False)
        for number in range(30):
            pipeline.eval(script, 1, "{a}", f"{number}")
        replies = pipeline.execute(raise_on_error=False)
        assert replies.count(b"OK") == client.dbsize() == client.exists(*range(30)) == 30


def test_a_script_cached_on_one_shard_becomes_available_on_all_shards() -> None:
    with Sim(nodes=1, shards=3) as sim:
        client = sim.client("a")
        keys = [sim.keys_of_shard(shard)[0] for shard in range(3)]
        sha = sha1(b"return KEYS[1]").hexdigest()
        assert client.script_exists(sha) == [False]
        client.eval("return KEYS[1]", 1, keys[1])
        assert client.execute_command("SCRIPT SHOW", sha) == b"return KEYS[1]"
        sim.run_until(lambda: client.script_exists(sha, "x") == [True, False], "the other shards know it")
        assert [client.evalsha(sha, 1, key) for key in keys] == [key.encode() for key in keys]


def test_every_node_accepts_script_management_commands_on_the_cluster_port() -> None:
    with Sim(nodes=3, shards=1) as sim:
        for name in "abc":  # the leader and both followers
            client = sim.client(name, cluster_view=True)
            sha = client.script_load("return 1")
            assert client.script_exists(sha) == [True]
            library = "#!lua name=l\nredis.register_function('f', function() end)"
            assert client.function_load(library, replace=True) == b"l"
            assert client.function_stats()[:2] == [b"running_script", None]
            with pytest.raises(redis.ResponseError, match="No scripts in execution"):
                client.script_kill()
            assert client.script_flush()
            assert client.function_flush()


def test_select_in_a_script_does_not_change_the_database_of_the_client(sim: Sim, client: redis.Redis) -> None:
    third = sim.client("a", db=3)
    third.eval("redis.call('SET', 'where', 3) redis.call('SELECT', 4) redis.call('SET', 'where', 4)", 0)
    assert [sim.client("a", db=db).get("where") for db in (0, 3, 4)] == [None, b"3", b"4"]
    assert third.eval_ro("return redis.call('GET', 'where')", 0) == b"3"
