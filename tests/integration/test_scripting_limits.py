"""Tests that no script hangs or crashes a node: the memory limit, uninterruptible loops and lupa object lifetimes."""

from __future__ import annotations

import faulthandler
import time
import tracemalloc
from collections.abc import Iterator
from importlib.resources import files
from pathlib import Path
from typing import Any

import pytest
from lupa import lua51

from respkv.constants.tunables import Tunables
from respkv.replies.reply import RespError
from respkv.scripting import Ended
from respkv.scripting.bytecode import can_pass_many_arguments
from respkv.scripting.engine import ScriptEngine
from tests.support.running import stable_cluster
from tests.support.wire import Wire

pytestmark = pytest.mark.slow

LIMIT_BYTES = 4 << 20
NO_MEMORY = "ERR not enough memory"
HANG_S = 120
COMMANDS: dict[bytes, Any] = {
    b"string": b"x" * LIMIT_BYTES,
    b"strings": [b"%09d" % number * 100 for number in range(5_000)],
    b"nested": [[b"%d" % number, [number]] for number in range(40_000)],
    b"map": {b"%d" % number: b"%09d" % number for number in range(80_000)},
    b"error": RespError("ERR " + "x" * LIMIT_BYTES),
    b"large": b"x" * (4 << 20),
    b"small": [b"a", [b"b"]],
}


class Host:
    """A stub script host that replies from `COMMANDS` and kills the script after `checks` polls."""

    def __init__(self, checks: float = float("inf")) -> None:
        self._checks = checks

    def call(self, words: list[bytes]) -> Any:
        return COMMANDS.get(words[0])

    def allows(self, words: list[bytes]) -> bool:
        return True

    def check(self) -> None:
        self._checks -= 1
        if self._checks < 0:
            raise Ended(RespError("ERR killed"))


def run(engine: ScriptEngine, script: str, *args: bytes, checks: float = float("inf")) -> Any:
    return engine.run(engine.compile(script.encode()), b"name", (), args, Host(checks))


@pytest.fixture
def engine() -> Iterator[ScriptEngine]:
    """Yields a Lua engine with a small memory limit, and asserts that it still works after the test."""
    faulthandler.dump_traceback_later(HANG_S, exit=True, file=2)  # a deadlock in lupa holds the GIL
    engine = ScriptEngine(time.perf_counter, Tunables(lua_memory_bytes=LIMIT_BYTES))
    yield engine
    assert run(engine, "return cjson.encode(redis.call('small'))") == b'["a",["b"]]'
    faulthandler.cancel_dump_traceback_later()


MEGABYTE = "local s = string.rep('x', 1e6) "
TOO_LARGE = {
    **{f"call: {name}": f"return #redis.call('{name}')" for name in ("string", "strings", "nested", "map", "error")},
    "pcall: error": "return #redis.pcall('error')",
    "RESP3 map": "redis.setresp(3) return #redis.call('map')",
    "struct.pack": MEGABYTE + "return #struct.pack('c0c0c0c0c0c0c0', s, s, s, s, s, s, s)",
    "cjson.encode": MEGABYTE + "return #cjson.encode{s, s, s, s, s, s, s}",
    "cjson.decode": "return #cjson.decode('[' .. string.rep('{},', 2e5) .. '1]')",
    "cmsgpack.pack": MEGABYTE + "return #cmsgpack.pack{s, s, s, s, s, s, s}",
    "cmsgpack.unpack": "return #cmsgpack.unpack('\\221\\0\\4\\0\\0' .. string.rep('\\144', 2^18))",
    "in a pcall loop": "while true do pcall(redis.call, 'strings') end",
    "in a coroutine": "return coroutine.wrap(function() return #redis.call('strings') end)()",
    "in an error handler": "xpcall(error, function() return redis.call('strings') end) return 1",
    "reply with shared tables": "local t = {} for i = 1, 60 do t = {t, t} end return t",
    "reply with cycles": "local t = {} t[1], t[2] = t, t return t",
}


@pytest.mark.parametrize("case", TOO_LARGE)
def test_exceeding_the_memory_limit_is_a_script_error(engine: ScriptEngine, case: str) -> None:
    assert "not enough memory" in run(engine, TOO_LARGE[case]).text


@pytest.mark.parametrize(
    "call",
    [
        "redis.call('small')",
        "redis.call(unpack(tables))",
        "redis.call({}, {}, {}, {}, {}, {}, {}, {})",
        "redis.sha1hex('x')",
        "bit.band('not a number')",
        "struct.unpack('c3', 'abcd')",
        "cjson.new().decode('[1]')",
        "cmsgpack.pack(0.1)",
        "error({err = 'failed'})",
        "tables",
    ],
)
def test_a_call_with_almost_no_memory_left_terminates(engine: ScriptEngine, call: str) -> None:
    """Fills the heap to several distances from the memory limit and from the allocator's hard limit, then calls."""
    script = f"""
        local tables = {{}}
        for i = 1, 90 do tables[i] = {{}} end
        local function call() return {call} end
        collectgarbage()
        local kept = ARGV[2]:sub(1, ARGV[1] - 1024 * collectgarbage('count'))
        local more = ARGV[2]:sub(2, ARGV[1] - 1024 * collectgarbage('count'))
        local last = ARGV[2]:sub(3, ARGV[1] - 1024 * collectgarbage('count'))
        return call()
    """
    script = "ARGV[2] = string.rep('x', 1.5e6)" + script
    base_bytes = engine._lua.get_memory_used(total=True) - engine._lua.get_memory_used()
    for bound in (LIMIT_BYTES, LIMIT_BYTES * 3 // 2):
        for distance in (0, 30, 60, 100, 200, 400, 1_000, 4_000):
            run(engine, script, b"%d" % (base_bytes + bound - distance))


@pytest.mark.parametrize("element", ["s", "{ok = s}", "{err = s}", "{verbatim_string = {format = 'txt', string = s}}"])
def test_a_reply_that_repeats_a_string_is_refused_before_it_is_copied(engine: ScriptEngine, element: str) -> None:
    with pytest.raises(Ended, match="reply exceeds maximum allowed size"):
        run(engine, MEGABYTE + f"local t = {{}} for i = 1, 1e3 do t[i] = {element} end return t")


EXPONENTIAL = {
    "shared": "local t = {} for i = 1, 60 do t = {t, t, t, t} end ",
    "cyclic": "local t = {} t[1], t[2], t[3], t[4] = t, t, {t}, t ",
    "maps": "local t = {} for i = 1, 60 do t = {map = {a = t, b = t, c = t, d = t, e = t, f = t, g = t, h = t}} end ",
}


@pytest.mark.parametrize("table", EXPONENTIAL)
def test_a_table_that_expands_exponentially_is_refused_in_few_steps(table: str) -> None:
    engine = ScriptEngine(time.perf_counter)
    with pytest.raises(Ended, match="reply exceeds maximum allowed size"):
        run(engine, EXPONENTIAL[table] + "return t", checks=500)
    for encode in ("cjson.encode", "cmsgpack.pack"):
        text = run(engine, EXPONENTIAL[table] + f"return {encode}(t)", checks=500).text
        assert "not enough memory" in text or "excessive nesting" in text


def test_cjson_notices_a_cycle_before_it_repeats_much(engine: ScriptEngine) -> None:
    script = "local t = {} for i = 1, 1e3 do t[i] = i end t[#t + 1] = t return cjson.encode(t)"
    assert "excessive nesting (1001)" in run(engine, script, checks=500).text


def test_cjson_escapes_a_repeated_string_once(engine: ScriptEngine) -> None:
    script = "local s, t = ('x'):rep(1e5), {} for i = 1, 1e3 do t[i] = s end return cjson.encode(t)"
    assert "not enough memory" in run(engine, script, checks=500).text


@pytest.mark.parametrize("use", ["%s", "cjson.encode(%s)", "cmsgpack.pack(%s)"])
def test_shared_tables_have_the_same_result_as_copies(engine: ScriptEngine, use: str) -> None:
    leaf = "{1, ('a\\n'):rep(200), {ok = 'b'}, {}}"
    shared = f"local t = {leaf} for i = 1, 15 do t = i < 6 and {{t, {{t}}, t}} or {{t}} end return "
    copied = (
        f"local function f(i) return i == 0 and {leaf} or i < 6 and {{f(i - 1), {{f(i - 1)}}, f(i - 1)}} "
        "or {f(i - 1)} end local t = f(15) return "
    )
    reply = run(engine, shared + use % "{t, t}")
    assert not isinstance(reply, RespError)
    assert reply == run(engine, copied + use % "{t, f(15)}")


REPEATED = ", ".join(["s"] * 60)
DOUBLING = "local s = 'xxxxxxxxxxxxxxxx' " + "s = s .. s " * 18
LARGE_STRINGS = {
    "repetition": "local s = string.rep('x', 4e6) ",
    "concatenation": DOUBLING,
    "reply": "local s = redis.call('large') ",
    "argument": "local s = ARGV[1] ",
    "coroutine": f"local s = coroutine.wrap(function() {DOUBLING} return s end)() ",
}
REPEATING_CALLS = [
    *(f"{name}(%s)" for name in ("redis.call", "redis.pcall", "redis.log", "redis.sha1hex", "struct.pack", "bit.bor")),
    *(f"{name}(%s)" for name in ("cmsgpack.pack", "cjson.new().encode", "math.random")),
    "select(2, assert(pcall(redis.call, %s)))",
    "(function(...) return redis.call(...) end)(%s)",
    "coroutine.wrap(function() return redis.call(%s) end)()",
]


@pytest.mark.parametrize("source", LARGE_STRINGS)
def test_a_string_repeated_as_many_arguments_is_refused_before_it_is_copied(source: str) -> None:
    engine = ScriptEngine(time.perf_counter, Tunables(lua_memory_bytes=8 * LIMIT_BYTES))
    args = [COMMANDS[b"large"]] if source == "argument" else []
    for call in REPEATING_CALLS:
        run(engine, "collectgarbage() for i = 1, 1e4 do end")  # with a small heap, the call hook is removed
        tracemalloc.start()
        try:
            reply = run(engine, LARGE_STRINGS[source] + "return " + call % REPEATED, *args)
            peak_bytes = tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
        assert peak_bytes < 8 * LIMIT_BYTES, call
        assert "arguments of a call exceed" in reply.text, call


SMALL_HEAP = "local s = string.rep('x', 2e5) "
LONG_LISTS = {
    "varargs": "local function f(n, ...) if n > 0 then return f(n - 1, s, ...) end return redis.call(...) end f(1e3)",
    "results": "local function f(n) if n > 0 then return s, f(n - 1) end end redis.call(f(1e3))",
    "assert": "local function f(n) if n > 0 then return assert(s, f(n - 1)) end end redis.call(f(1e3))",
    "select": "local function f(n) if n > 0 then return select(1, s, f(n - 1)) end end redis.call(f(1e3))",
    "yield": (
        "local function g() return coroutine.yield(s, s, s, s, s, s, s, s, s, s, coroutine.yield()) end "
        "local function f(n) if n == 0 then return end "
        "local c = coroutine.wrap(g) c() return c(f(n - 1)) end redis.call(f(100))"
    ),
    "loadstring": (
        "local f = loadstring('local s = ... local function f(n) if n > 0 then return s, f(n - 1) end end return f')"
        " redis.call(f(s)(1e3))"
    ),
    "literal": "redis.call(" + ", ".join(["s"] * 240) + ")",
    "literal before a call": "redis.call(" + "s, " * 240 + "type(s))",
}


@pytest.mark.parametrize("case", LONG_LISTS)
@pytest.mark.parametrize("is_function", [False, True], ids=["script", "function"])
def test_a_long_argument_list_is_checked_although_the_heap_is_small(case: str, is_function: bool) -> None:
    engine, body = (
        ScriptEngine(time.perf_counter, Tunables(lua_memory_bytes=2 * LIMIT_BYTES)),
        SMALL_HEAP + LONG_LISTS[case],
    )
    if is_function:
        function = engine.load(f"redis.register_function('f', function() {body} end)".encode(), HANG_S)[b"f"].function
    else:
        function = engine.compile(body.encode())
    run(engine, "for i = 1, 1e4 do end")  # removes the call hook
    tracemalloc.start()
    try:
        reply: Any = engine.run(function, b"name", (), (), Host())
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak_bytes < LIMIT_BYTES
    assert "arguments of a call exceed" in reply.text


def test_ordinary_scripts_do_not_need_the_call_hook() -> None:
    script = b"""
        local function score(key) return tonumber(redis.call('zscore', key, tostring(ARGV[1]))), true, 1.5 end
        for _, key in ipairs(KEYS) do redis.call('hset', key, 'dots ...', score(key)) end
        return redis.call('del', unpack(KEYS))
    """
    dump = lua51.LuaRuntime(encoding=None).eval("function(text) return string.dump(loadstring(text)) end")
    assert not can_pass_many_arguments(dump(script))
    assert can_pass_many_arguments(dump(b"local function a() end " + script.replace(b"true, 1.5", b"a()")))


@pytest.mark.parametrize(
    ("call", "error"),
    [
        ("assert(false)", "assertion failed!"),
        ("assert(nil, '100%')", "100%"),
        ("assert()", "bad argument #1 to 'assert' (value expected)"),
        ("select(0)", "bad argument #1 to 'select' (index out of range)"),
    ],
)
def test_errors_of_assert_and_select_have_the_line_of_the_call(engine: ScriptEngine, call: str, error: str) -> None:
    assert run(engine, f"return select(2, pcall(function()\n{call}\nend))") == f"user_script:2: {error}".encode()


@pytest.mark.parametrize("use", ["pcall(bit.tobit, s)", "return {map = {[{s}] = 1}}", "redis.log(0, s, s)"])
def test_a_large_string_is_not_quoted(use: str) -> None:
    engine = ScriptEngine(time.perf_counter, Tunables(lua_memory_bytes=8 * LIMIT_BYTES))
    tracemalloc.start()
    try:
        run(engine, f"local s = string.rep('\\255', {LIMIT_BYTES}) {use}")
        assert tracemalloc.get_traced_memory()[1] < 3 * LIMIT_BYTES
    finally:
        tracemalloc.stop()


def test_arguments_may_exceed_the_memory_limit(engine: ScriptEngine) -> None:
    assert run(engine, "return #ARGV[1]", b"x" * 2 * LIMIT_BYTES) == 2 * LIMIT_BYTES
    assert run(engine, "return #ARGV", *[b"%d" % number for number in range(200_000)]).text == NO_MEMORY


def test_garbage_does_not_count_against_the_limit(engine: ScriptEngine) -> None:
    script = (
        "local kept = {} for i = 1, 30 do kept[i] = string.rep('x', 1e5) .. i end"
        " for i = 1, 2e5 do local garbage = {i} end return #kept"
    )
    assert run(engine, script) == 30


def test_code_that_exceeds_the_memory_limit_is_refused(engine: ScriptEngine) -> None:
    code = b"return '%b'" % (b"x" * 2 * LIMIT_BYTES)
    for load in (
        lambda: engine.compile(code),
        lambda: engine.load(code, HANG_S),
        lambda: engine.load(b"local t = {} while true do t[#t + 1] = {} end", HANG_S),
        lambda: engine.load(b"local s = 'x' while true do s = s .. s end", HANG_S),
    ):
        with pytest.raises(RespError, match="not enough memory"):
            load()


ENDLESS = {
    "error handler": "xpcall(function() while true do end end, function() while true do end end)",
    "pcall at the stack limit": "local function f() while true do pcall(f) end end f()",
    "xpcall at the stack limit": "local function f() while true do xpcall(f, type) end end f()",
    "resume at the stack limit": "local function f() while true do coroutine.resume(coroutine.create(f)) end end f()",
    "load from a C function": "load(gcinfo)",
    "many loops in a pattern": "string.find(('a'):rep(30), ('.-'):rep(200) .. 'b')",
    "gfind": "string.gfind(('a'):rep(5000), '.-.-.-.-.-b')()",
    "sort": "local t = {('x'):rep(1e6):byte(1, 7000)} table.sort(t)",
}


@pytest.mark.parametrize("case", ENDLESS)
def test_a_slow_script_can_be_killed(engine: ScriptEngine, case: str) -> None:
    with pytest.raises(Ended):
        run(engine, ENDLESS[case], checks=60)


COLLECT = " for i = 1, 9 do collectgarbage() local filler = ('y'):rep(140 + 8 * i) end "
HAZARDS = {
    "empty repetition": ("return string.rep('', 2^31 - 1)", b""),
    "long repetition": ("return string.rep('ab', 10001.5) == string.rep('ab', 4000):rep(2) .. ('ab'):rep(2001)", 1),
    "insert far before the start": ("table.insert({}, 1 - 2^31, 1)", "position out of bounds"),
    "long pattern, empty text": ("return string.find('', ('a*'):rep(25000) .. 'b')", "ERR"),
    "too many results": ("return #{struct.unpack(('b'):rep(9000), ('x'):rep(9000))}", "too many results"),
    "long struct format": ("return struct.pack(('x'):rep(1e6))", "format is longer"),
    "one string as many arguments": (
        MEGABYTE + "local t = {} for i = 1, 90 do t[i] = s end redis.call(unpack(t))",
        "arguments of a call exceed",
    ),
    "nested map keys": ("local t = {} for i = 1, 60 do t = {map = {[t] = 1}} end return {t, 'end'}", b"end"),
    "failed call in a collected coroutine": (
        "for i = 1, 50 do coroutine.wrap(function() pcall(redis.call, {}) end)()" + COLLECT + "end return 1",
        1,
    ),
    "cjson from a collected coroutine": (
        "local json = coroutine.wrap(function() return cjson.new() end)()" + COLLECT + "return json.encode{1}",
        b"[1]",
    ),
}


@pytest.mark.parametrize("case", HAZARDS)
def test_hazardous_scripts_get_a_reply(engine: ScriptEngine, case: str) -> None:
    script, expected = HAZARDS[case]
    reply = run(engine, script)
    if isinstance(expected, str):
        assert expected in reply.text
    else:
        assert (reply[-1] if isinstance(reply, list) else reply) == expected


LIBRARY = b"""#!lua name=lib
local cache = {}
redis.register_function('hoard', function() while true do cache[#cache + 1] = string.rep('x', 1e7) .. #cache end end)
redis.register_function('work', function() return #cjson.encode(string.rep('y', 1e6)) + #cache end)
"""
REPEAT = b"redis.call('INCR', 'n') local s, t = string.rep('x', 1e6), {} for i = 1, 1e4 do t[i] = s end return t"
PACK = b"redis.call('INCR', 'n') local s = string.rep('x', 5e7) return #struct.pack('c0c0c0c0c0', s, s, s, s, s)"


@pytest.mark.sample(1)
@pytest.mark.parametrize("nodes", [1, 3], ids=["one node", "through a follower"])
def test_a_node_keeps_serving_after_scripts_run_out_of_memory(tmp_path: Path, nodes: int) -> None:
    # Filling Lua's memory blocks the event loop, for seconds on a loaded machine.
    with stable_cluster(tmp_path, nodes=nodes, shards=1, ELECTION_TIMEOUT_MS="8000") as cluster:
        leader = cluster.leader(0)
        with Wire((cluster.followers(0) or [leader])[0].port) as wire:
            assert wire([b"FUNCTION", b"LOAD", LIBRARY]) == b"lib"
            assert str(wire([b"EVAL", PACK, b"0"])) == NO_MEMORY
            assert str(wire([b"EVAL", REPEAT, b"0"])).startswith("ERR reply exceeds maximum allowed size")
            assert wire([b"EVAL", b"return redis.call('INCR', 'n')", b"0"]) == 2  # only PACK's write is kept
            assert str(wire("FCALL hoard 0")) == NO_MEMORY
            assert wire("FCALL work 0") == 1_000_002
        assert leader.stop() == 0


def test_cjson_makes_few_function_calls_per_value() -> None:
    """On a large heap, each call runs the hook that limits the size of arguments."""
    count_calls = lua51.LuaRuntime().eval("""function(repeats, source, text)
      local cjson, calls = loadstring(source)(newproxy(), function(each) return each end, loadstring(repeats)(1e9)), 0
      debug.sethook(function() calls = calls + 1 end, "c")
      assert(#cjson.encode(cjson.decode(text)) == #text)
      debug.sethook()
      return calls
    end""")
    text = "[" + ",".join(['{"id":12.5,"name":"a b","tags":["c"]}'] * 100) + "]"
    sources = [files("respkv.scripting").joinpath(f"{name}.lua").read_text() for name in ("repeats", "json")]
    assert count_calls(*sources, text) < 10 * 500
