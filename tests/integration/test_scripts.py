"""Tests Lua scripts that need real CPU time: endless ones, slow ones and misbehaving ones."""

from __future__ import annotations

import contextlib
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import redis

from respkv.keyspace.system import LAYOUT
from respkv.scripting.watchdog import EXIT_STATUS
from respkv.shard.protocol.runs import Ops
from respkv.shard.state.executor import CommandAborted, Result
from respkv.shard.state.machine import Machine
from respkv.shard.state.scripts import TEXTS_BYTES_MAX, Running
from respkv.storage.bitcask.bitcask import Bitcask
from respkv.system.clock import SYSTEM_CLOCK
from tests.support.cluster import ROOT, wait_until
from tests.support.running import stable_cluster
from tests.support.wire import HOST

pytestmark = pytest.mark.slow


@pytest.fixture
def client(port: int) -> redis.Redis:
    return redis.Redis(HOST, port, protocol=2, retry=None)


def killed(client: redis.Redis, run: Callable[[], Any]) -> Any:
    """Calls `run`, which starts an endless script, then kills the script and returns the result of `run`."""
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(run)
        wait_until(client.script_kill, "a script that runs")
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


def test_a_script_publishes_only_if_its_writes_commit(client: redis.Redis) -> None:
    listener = client.pubsub()
    listener.subscribe("news")
    assert listener.get_message(timeout=60)["type"] == "subscribe"
    assert client.eval("redis.call('SET', 'news', 1) return redis.call('PUBLISH', 'news', 'true')", 0) == 1
    with pytest.raises(redis.ResponseError, match="killed by user"):
        killed(client, lambda: client.eval("redis.call('PUBLISH', 'news', 'false') while true do end", 0))
    client.publish("news", "last")
    assert [listener.get_message(timeout=60)["data"] for _ in range(2)] == [b"true", b"last"]


def test_the_os_library_has_only_clock(client: redis.Redis) -> None:
    assert client.eval("local names = {} for name in pairs(os) do names[#names + 1] = name end return names", 0) == [
        b"clock"
    ]
    assert client.eval("local began = os.clock() while os.clock() == began do end return os.clock() > began", 0) == 1
    with pytest.raises(redis.ResponseError, match="readonly table"):
        client.eval("os.clock = nil", 0)


def test_many_slow_scripts_in_one_pipeline_are_run_in_order(client: redis.Redis) -> None:
    pipeline = client.pipeline(transaction=False)
    for _ in range(20):
        pipeline.eval("for i = 1, 2e5 do end return redis.call('INCR', 'turn')", 0)
    assert pipeline.execute() == list(range(1, 21))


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


class Shard:
    """A shard's state machine that applies writes immediately."""

    def __init__(self, path: Path) -> None:
        self.machine = Machine(Bitcask(path, **LAYOUT), clock=SYSTEM_CLOCK)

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


def test_old_scripts_are_evicted_from_a_full_script_cache(shard: Shard) -> None:
    names = [shard(b"SCRIPT", b"LOAD", (b"return %d" % number).ljust(TEXTS_BYTES_MAX // 17)) for number in range(40)]
    known = shard(b"SCRIPT", b"EXISTS", *names)
    assert known[-1] == 1
    assert known == sorted(known)
    assert 10 < sum(known) < 30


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
from respkv.scripting.engine import ScriptEngine
from respkv.scripting.watchdog import Watchdog
engine = ScriptEngine(lambda: 0.0)
engine._watchdog = Watchdog(hang_s=0.2)
slow = engine._lua.eval("function() coroutine.wrap(function() while true do end end)() end")  # has no hook
engine.run(slow, b"slow", (), (), SimpleNamespace(check=lambda: None))
"""
    assert subprocess.run([sys.executable, "-c", program], cwd=ROOT, timeout=60, check=False).returncode == EXIT_STATUS


def test_killing_a_script_does_not_kill_a_concurrent_read_only_script(shard: Shard) -> None:
    reader = shard.machine.reader()
    reader.scripts.running = Running(b"", [], [], SYSTEM_CLOCK.now, 0.0, is_function=False)
    reader.scripts.running.is_killed = True
    assert reader.read([b"EVAL_RO", b"for i = 1, 1e4 do end return 1", b"0"]) == 1
