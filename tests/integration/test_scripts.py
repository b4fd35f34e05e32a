"""Tests Lua scripts on real nodes: calls, replies, side effects, and rollback when a script is killed."""

from __future__ import annotations

import contextlib
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from hashlib import sha1
from pathlib import Path
from typing import Any

import pytest
import redis

from respkv.keyspace.system import LAYOUT, USERS, script_key, system_key
from respkv.scripting.watchdog import EXIT_STATUS
from respkv.shard.protocol.runs import Ops
from respkv.shard.state.executor import CommandAborted, Result
from respkv.shard.state.machine import Machine
from respkv.shard.state.scripts import Running
from respkv.storage.bitcask.bitcask import Bitcask
from tests.support.cluster import ROOT, NodeProcess, wait_until
from tests.support.running import Wire, respkv, stable_cluster


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    with stable_cluster(tmp_path_factory.mktemp("scripts"), nodes=1, shards=1) as cluster:
        yield cluster.nodes[0]


@pytest.fixture(scope="module")
def client(node: NodeProcess) -> redis.Redis:
    return node.client()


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
    node: NodeProcess, client: redis.Redis, command: list[Any], outcome: str
) -> None:
    client.function_load(
        f"#!lua name=rules\nredis.register_function('two', function(k, a) {SETS_TWO} end)\n"
        "redis.register_function{function_name='alone', callback=function() return 1 end, flags={'no-cluster'}}",
        replace=True,
    )
    with redis.Redis(port=node.cluster_port, decode_responses=True) as clustered:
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


def killed(client: redis.Redis, run: Callable[[], Any]) -> Any:
    """Calls `run`, which starts an endless script, then kills the script and returns the result of `run`."""
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(run)
        wait_until(lambda: not refuses(client, "SCRIPT", "KILL"), "a script that runs")
        return waiting.result(60)


def test_a_failed_script_keeps_its_writes_and_a_killed_script_is_rolled_back(client: redis.Redis) -> None:
    with pytest.raises(redis.ResponseError, match="boom"):
        client.eval("redis.call('SET', 'kept', 1) error('boom')", 0)
    pipeline = client.pipeline(transaction=False)
    pipeline.set("first", 1).eval("redis.call('SET', 'gone', 1) while true do end", 0).set("last", 1)
    first, error, last = killed(client, lambda: pipeline.execute(raise_on_error=False))
    assert (first, last) == (True, True)
    assert "killed by user with SCRIPT KILL" in str(error)
    assert client.mget("kept", "gone", "first", "last") == [b"1", None, b"1", b"1"]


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
    assert not client.lock("lock", timeout=600, blocking_timeout=0.1).acquire()
    assert lock.extend(10)
    lock.release()
    assert client.lock("lock", timeout=600, blocking_timeout=0.1).acquire()


def test_acl_rules_apply_inside_scripts(client: redis.Redis) -> None:
    rules = ["on", ">p", "~a*", "+eval", "+eval_ro", "+get", "+multi", "+exec"]
    client.execute_command("ACL", "SETUSER", "limited", *rules)
    options = client.connection_pool.connection_kwargs
    limited = redis.Redis(options["host"], options["port"], username="limited", password="p")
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


def test_the_os_library_has_only_clock(client: redis.Redis) -> None:
    assert client.eval("local names = {} for name in pairs(os) do names[#names + 1] = name end return names", 0) == [
        b"clock"
    ]
    assert client.eval("local began = os.clock() while os.clock() == began do end return os.clock() > began", 0) == 1
    with pytest.raises(redis.ResponseError, match="readonly table"):
        client.eval("os.clock = nil", 0)


def test_scripts_can_inspect_subscribers_and_the_cluster(node: NodeProcess) -> None:
    with Wire(node.port) as subscriber, Wire(node.port) as wire:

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


def test_a_script_publishes_only_if_its_writes_commit(client: redis.Redis) -> None:
    listener = client.pubsub()
    listener.subscribe("news")
    assert listener.get_message(timeout=60)["type"] == "subscribe"
    assert client.eval("redis.call('SET', 'news', 1) return redis.call('PUBLISH', 'news', 'true')", 0) == 1
    with pytest.raises(redis.ResponseError, match="killed by user"):
        killed(client, lambda: client.eval("redis.call('PUBLISH', 'news', 'false') while true do end", 0))
    client.publish("news", "last")
    assert [listener.get_message(timeout=60)["data"] for _ in range(2)] == [b"true", b"last"]


def test_a_script_wakes_blocked_clients(client: redis.Redis) -> None:
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(client.blpop, ["line"], 0)
        wait_until(lambda: int(client.info("clients")["blocked_clients"]) == 1, "a blocked client")
        client.eval("redis.call('RPUSH', 'line', 'x') redis.call('RPUSH', 'line', 'y')", 0)
        assert waiting.result(60) == (b"line", b"x")
    assert client.lrange("line", 0, -1) == [b"y"]


def test_maxmemory_rejects_only_the_first_write_of_a_script(client: redis.Redis) -> None:
    client.set("full", "1")
    client.config_set("maxmemory", 1)
    try:
        wait_until(lambda: refuses(client, "SET", "x", "1"), "a refusal")
        for script in ("return redis.call('SET', 'x', 1)", "#!lua\nreturn 1"):
            assert refuses(client, "EVAL", script, 0)
        assert client.eval("return redis.call('GET', 'full')", 0) == b"1"
        assert client.eval("#!lua flags=no-writes\nreturn 1", 0) == 1
        assert client.eval("#!lua flags=allow-oom\nreturn redis.call('SET', 'full', 2)", 0) == b"OK"
        assert client.eval("redis.call('DEL', 'full') return redis.call('SET', 'full', 3)", 0) == b"OK"
    finally:
        client.config_set("maxmemory", 0)


def refuses(client: redis.Redis, *args: Any) -> bool:
    try:
        client.execute_command(*args)
    except redis.exceptions.OutOfMemoryError:
        return True
    return False


class Shard:
    """A shard's state machine that applies writes immediately."""

    def __init__(self, path: Path) -> None:
        self.machine = Machine(Bitcask(path, **LAYOUT))

    def __call__(self, *args: bytes, kill_after_s: float = 120) -> Any:
        machine, now_ms = self.machine, self.machine.next_timestamp_ms()
        results: list[Result] = []
        suspender, scripts, until = machine.suspender, machine.scripts, time.monotonic() + kill_after_s
        is_over = suspender.begin(lambda: results.append(machine.run(now_ms, [Ops([list(args)])])))
        while not is_over:
            if time.monotonic() > until and scripts.running is not None:
                scripts.kill(is_function=False)
            is_over = suspender.resume()
        machine.apply(machine.applied + 1, 1, now_ms, results[0].changes.batch.columns(), results[0])
        return results[0].replies[0]


@pytest.fixture
def shard(tmp_path: Path) -> Iterator[Shard]:
    shard = Shard(tmp_path)
    yield shard
    shard.machine.engine.close()


def test_old_scripts_are_evicted_from_a_full_script_cache(shard: Shard, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("respkv.shard.state.scripts.TEXTS_BYTES_MAX", 2000)
    names = [shard(b"SCRIPT", b"LOAD", b"return '%09d'" % number) for number in range(40)]
    known = shard(b"SCRIPT", b"EXISTS", *names)
    assert known[-1] == 1
    assert known == sorted(known)
    assert 10 < sum(known) < 30


def test_many_slow_scripts_in_one_pipeline_are_run_in_order(client: redis.Redis) -> None:
    pipeline = client.pipeline(transaction=False)
    for _ in range(20):
        pipeline.eval("for i = 1, 2e5 do end return redis.call('INCR', 'turn')", 0)
    assert pipeline.execute() == list(range(1, 21))


# Each of these scripts must either finish or fail with an error, and must leave the server working.
HOSTILE_SCRIPTS = {
    "loop": "while true do end",
    "loop behind pcall": "while true do pcall(function() while true do end end) end",
    "loop in a coroutine": "coroutine.wrap(function() while true do end end)()",
    "loop under a name of the server's": "loadstring('while true do end', '@prelude')()",
    "loop of errors": "while true do redis.pcall('nosuch') end",
    "doubled string": "local s = 'x' for i = 1, 60 do s = s .. s end",
    "long string": "return string.rep('x', 2^31)",
    "growing table": "local t = {} for i = 1, 1e9 do t[i] = i end",
    "full memory, then calls": "local t = {} pcall(function() for i = 1, 1e9 do t[i] = {} end end)"
    " for i = 1, 1000 do redis.pcall('GET', 'k' .. i) end return 1",
    "full memory, then errors": "local t = {} pcall(function() for i = 1, 1e9 do t[i] = {} end end)"
    " for i = 1, 1000 do pcall(redis.call, {}, {}) end return 1",
    "full memory, then a reply": "local t = {} pcall(function() for i = 1, 1e9 do t[i] = {} end end) return {1, {2}}",
    "deep recursion": "local function f() return 1 + f() end return f()",
    "endless tostring": "return tostring(setmetatable({}, {__tostring = function(s) return tostring(s) end}))",
    "a reply in itself": "local t = {} t[1] = t return t",
    "an error that is a table": "error({})",
    "an error in an error": "error(setmetatable({}, {__index = function() error('x') end}))",
    "deep JSON": "return cjson.decode(string.rep('[', 1e6))",
    "huge unpack": "return unpack({}, 0, 2^31 - 1)",
    "unpack from the least integer on": "return unpack({}, -2^31, 2^31 - 1)",
    "many results": "local t = {} for i = 1, 7999 do t[i] = i end return #{unpack(t), unpack(t)}",
    "a name that only a chunk has": "for i = 1, 50 do local f = loadstring('error(1)', 'name' .. i .. ('x'):rep(i))"
    " collectgarbage() pcall(f) collectgarbage() end return 1",
    "a name with a zero": "return loadstring('return 1', 'a\\0b')()",
    "deep brackets": "return loadstring(string.rep('(', 1e6))",
    "long text": "return loadstring('return ' .. string.rep('1 + ', 1e6) .. '1')",
    "many constants": "local t = {} for i = 1, 3e5 do t[i] = 'x' .. i .. '=' .. i end"
    " return loadstring('local t = {' .. table.concat(t, ',') .. '} return t')",
    "yield outside of a coroutine": "coroutine.yield(1)",
    "yield in a call": "return coroutine.wrap(function() return pcall(coroutine.yield, 1) end)()",
    "yield in a pattern": "return coroutine.wrap(function() string.gsub('x', 'x', coroutine.yield) end)()",
    "yield in a comparison": "return coroutine.wrap(function() table.sort({3, 2, 1}, coroutine.yield) end)()",
    "a coroutine that resumes itself": "local c c = coroutine.create(function() return coroutine.resume(c) end)"
    " return {coroutine.resume(c)}",
    "coroutines in coroutines": "local function f() return coroutine.wrap(f)() end return f()",
    "many coroutines": "local t = {} for i = 1, 1e9 do t[i] = coroutine.create(function() end) end",
    "calls of a coroutine": "return coroutine.wrap(function() while true do redis.call('GET', 'k') end end)()",
    "memory in a coroutine": "return coroutine.wrap(function() local t = {} for i = 1, 1e9 do t[i] = {} end end)()",
    "long format": "return string.format('%99999999d', 1)",
    "long concatenation": "local t = {} for i = 1, 1e3 do t[i] = string.rep('x', 1e6) end return table.concat(t)",
    "long replacement": "return (string.gsub(string.rep('x', 1e5), 'x', string.rep('y', 1e5)))",
    "slow pattern": "return string.find(string.rep('a', 5000), '.-.-.-.-.-b')",
    "slow pattern in a coroutine": "return coroutine.wrap(string.find)(string.rep('a', 5000), '.-.-.-.-.-b')",
    "slow patterns behind pcall": "while true do pcall(string.match, string.rep('a', 5000), '.*.*.*.*b') end",
    "slow replacement": "return string.gsub(string.rep('a', 3e6), 'a*b', '')",
    "slow options": "return string.find(string.rep('a', 40), string.rep('a?', 40) .. string.rep('a', 40))",
    "slow brackets": "return string.find(string.rep('(', 1e6), '%b()')",
    "slow repetition": "for word in string.gmatch(string.rep('a', 1e6), '(a*)%1b') do end",
    "slow comparison": "return string.find(string.rep('a', 2e7), string.rep('a', 1e7) .. 'b', 1, true)",
    "deep pattern": "return string.find(string.rep('a', 1e6), string.rep('(a)', 40))",
    "many levels of a pattern": "return string.find(string.rep('a', 2e4), '.-b')",
    "deep reply": "local t = {} for i = 1, 1e5 do t = {t} end return t",
    "deep msgpack": "return cmsgpack.unpack(string.rep('\\145', 1e6))",
    "deep table for JSON": "local t = {} for i = 1, 1e5 do t = {t} end return cjson.encode(t)",
    "long argument": "return redis.call('SET', 'k', string.rep('x', 2e8))",
    "many long arguments": "for i = 1, 5 do redis.call('SET', 'k' .. i, string.rep('x', 3e7)) end",
    "keys that are no words": "return redis.call('SET', 0/0, 1/0)",
    "a compared function": "local t = {} for i = 1, 1e3 do t[i] = i end table.sort(t, function() return true end)",
    "no garbage collection": "collectgarbage('stop') for i = 1, 3000 do local s = string.rep('x', 1e5 + i) end",
}


@pytest.mark.parametrize("title", HOSTILE_SCRIPTS)
def test_a_misbehaving_script_leaves_the_shard_working(shard: Shard, title: str) -> None:
    shard(b"SET", b"kept", b"1")
    with contextlib.suppress(CommandAborted):
        shard(b"EVAL", HOSTILE_SCRIPTS[title].encode(), b"0", kill_after_s=0.5)
    after = b"redis.call('INCR', 'kept') return {redis.call('GET', 'kept'), type(cjson)}"
    assert shard(b"EVAL", after, b"0") == [b"2", b"table"]


def test_the_watchdog_exits_a_process_stuck_in_a_script(tmp_path: Path) -> None:
    program = """
from types import SimpleNamespace
from respkv.scripting import watchdog
watchdog.HANG_S = watchdog.LOOK_EVERY_S = 0.2
from respkv.scripting.engine import Engine
engine = Engine(lambda: 0.0)
slow = engine._lua.eval("function() coroutine.wrap(function() while true do end end)() end")  # has no hook
engine.run(slow, b"slow", (), (), SimpleNamespace(check=lambda: None))
"""
    assert subprocess.run([sys.executable, "-c", program], cwd=ROOT, timeout=60, check=False).returncode == EXIT_STATUS


def test_a_node_shuts_down_cleanly_while_a_script_runs(tmp_path: Path) -> None:
    with stable_cluster(tmp_path, nodes=1, shards=1) as cluster, ThreadPoolExecutor() as pool:
        node = cluster.nodes[0]
        node.client().script_load("return 1")  # after the restart, the script cache is read from disk
        node.stop()
        node.start()
        wait_until(node.answers, "the node")
        endless = pool.submit(node.client().eval, "redis.call('SET', 'a', 1) while true do end", 0)
        wait_until(lambda: node.client().function_stats()[1], "the script")
        assert node.stop() == 0
        assert isinstance(endless.exception(), redis.ConnectionError)
        assert "node_failed" not in node.log()
        node.start()
        wait_until(node.answers, "the node")
        assert node.client().get("a") is None


def test_scripts_can_be_disabled(tmp_path: Path) -> None:
    with respkv(tmp_path, "--enable-scripts", "no") as port, Wire(port) as wire:
        for name in ("EVAL", "EVALSHA", "EVAL_RO", "FCALL", "SCRIPT", "FUNCTION"):
            assert str(wire(f"{name} x 0")).startswith(f"ERR unknown command '{name}'")
        assert wire("PING") == b"PONG"


def test_acl_can_deny_all_scripts_or_only_new_ones(client: redis.Redis) -> None:
    sha = client.script_load("return 1")
    options = client.connection_pool.connection_kwargs
    no_new_ones = ["-eval", "-eval_ro", "-script", "-function"]
    for name, rules, may in (("none", ["-@scripting"], []), ("known", no_new_ones, [sha])):
        client.execute_command("ACL", "SETUSER", name, "on", ">p", "~*", "+@all", *rules)
        user = redis.Redis(options["host"], options["port"], username=name, password="p")
        for command in (["EVAL", "return 1", 0], ["EVAL_RO", "return 1", 0], ["SCRIPT", "LOAD", "return 1"],
                        ["FUNCTION", "LOAD", "x"], ["EVALSHA", sha, 0], ["EVALSHA_RO", sha, 0]):  # fmt: skip
            if command[1] in may:
                assert user.execute_command(*command) == 1
            else:
                with pytest.raises(redis.exceptions.NoPermissionError):
                    user.execute_command(*command)


def test_scripts_and_functions_survive_a_failover(tmp_path: Path) -> None:
    with stable_cluster(tmp_path, nodes=3, shards=1) as cluster:
        first = cluster.leader(0)
        other = next(node for node in cluster.nodes if node is not first)
        client = other.client()
        client.function_load("#!lua name=lib\nredis.register_function('set', function(k, a)"
                             " return redis.call('SET', k[1], a[1]) end)")  # fmt: skip
        sha = client.script_load("return redis.call('GET', KEYS[1])")
        assert client.fcall("set", 1, "a", "1") == b"OK"
        first.kill()
        wait_until(lambda: client.evalsha(sha, 1, "a") == b"1", "the next leader")
        assert client.fcall("set", 1, "a", "2") == b"OK"
        client.function_flush()
        first.start()
        wait_until(first.answers, "the first leader")
        cluster.wait_settled()
        with pytest.raises(redis.ResponseError, match="Function not found"):
            first.client().fcall("set", 1, "a", "3")
        assert first.client().evalsha(sha, 1, "a") == b"2"
        cluster.assert_replicas_equal()


def test_a_script_can_access_other_shards_but_no_internal_keys(tmp_path: Path) -> None:
    with stable_cluster(tmp_path, nodes=1, shards=3) as cluster:
        client = cluster.nodes[0].client()
        script = "return redis.call('SET', ARGV[1], 'x')"
        for key, why in ((system_key(USERS), "key exceeds"), (script_key(b"a"), "are reserved")):
            with pytest.raises(redis.ResponseError, match=why):
                client.eval(script, 0, key)
        pipeline = client.pipeline(transaction=False)
        for number in range(30):
            pipeline.eval(script, 1, "{a}", f"{number}")
        replies = pipeline.execute(raise_on_error=False)
        assert replies.count(b"OK") == client.dbsize() == client.exists(*range(30)) == 30


def test_a_script_cached_on_one_shard_becomes_available_on_all_shards(tmp_path: Path) -> None:
    with stable_cluster(tmp_path, nodes=1, shards=3) as cluster:
        client = cluster.nodes[0].client()
        keys = [cluster.keys_of_shard(shard, 1)[0] for shard in range(3)]
        sha = sha1(b"return KEYS[1]").hexdigest()
        assert client.script_exists(sha) == [False]
        client.eval("return KEYS[1]", 1, keys[1])
        assert client.execute_command("SCRIPT SHOW", sha) == b"return KEYS[1]"
        wait_until(lambda: client.script_exists(sha, "x") == [True, False], "the other shards know it")
        assert [client.evalsha(sha, 1, key) for key in keys] == [key.encode() for key in keys]


def test_every_node_accepts_script_management_commands_on_the_cluster_port(tmp_path: Path) -> None:
    with stable_cluster(tmp_path, nodes=3, shards=1) as cluster:
        for node in cluster.nodes:  # the leader and both followers
            client = redis.Redis(node.host, node.cluster_port)
            sha = client.script_load("return 1")
            assert client.script_exists(sha) == [True]
            library = "#!lua name=l\nredis.register_function('f', function() end)"
            assert client.function_load(library, replace=True) == b"l"
            assert client.function_stats()[:2] == [b"running_script", None]
            with pytest.raises(redis.ResponseError, match="No scripts in execution"):
                client.script_kill()
            assert client.script_flush()
            assert client.function_flush()


def test_select_in_a_script_does_not_change_the_database_of_the_client(client: redis.Redis) -> None:
    options = client.connection_pool.connection_kwargs
    third = redis.Redis(options["host"], options["port"], db=3)
    third.eval("redis.call('SET', 'where', 3) redis.call('SELECT', 4) redis.call('SET', 'where', 4)", 0)
    assert [redis.Redis(options["host"], options["port"], db=db).get("where") for db in (0, 3, 4)] == [None, b"3", b"4"]
    assert third.eval_ro("return redis.call('GET', 'where')", 0) == b"3"


def test_killing_a_script_does_not_kill_a_concurrent_read_only_script(shard: Shard) -> None:
    reader = shard.machine.reader()
    reader.scripts.running = Running(b"", [], [], is_function=False)
    reader.scripts.running.is_killed = True
    assert reader.read([b"EVAL_RO", b"for i = 1, 1e4 do end return 1", b"0"]) == 1
