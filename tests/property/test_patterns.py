"""The interruptible Lua pattern functions return the same results as Lua's built-in ones."""

from __future__ import annotations

from importlib.resources import files
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from lupa import lua51

SOURCE = (files("respkv.scripting") / "patterns.lua").read_bytes()

COMPARE = b"""function(source)
  local ours = assert(loadstring(source, "@patterns"))(string, error, setmetatable, tonumber, tostring, type, unpack,
    table.concat, math.floor, function() end)
  local function shown(...)
    local words = {}
    for i = 1, select("#", ...) do words[i] = type((select(i, ...))) .. " " .. tostring((select(i, ...))) end
    return table.concat(words, ",")
  end
  local function tried(f, ...) -- errors without the place, and without the name of the function
    return (shown(pcall(f, ...)):gsub("^(boolean false,string )[^\\n]-:%d+: ", "%1"))
  end
  local function all(library, text, pattern, first, with)
    local function words()
      local found = {}
      for one, two in library.gmatch(text, pattern) do found[#found + 1] = shown(one, two) end
      return table.concat(found, ";")
    end
    return table.concat({
      tried(library.find, text, pattern, first), tried(library.match, text, pattern, first), tried(words),
      tried(library.gsub, text, pattern, with), tried(library.gsub, text, pattern, {a = "1", b = false}),
      tried(library.gsub, text, pattern, function(_, second) return second end, 2),
    }, "\\n")
  end
  return function(...) return all(string, ...), all(ours, ...) end
end"""

CLASSES = ["a", "b", ".", "%a", "%d", "%s", "%S", "%%", "%.", "[ab]", "[^a]", "[%a_]", "[a-c]", "[]]", "[^]b]"]
SINGLE = st.sampled_from([*CLASSES, "^", "$", "]", "1"])
ITEM = st.one_of(
    st.builds(str.__add__, SINGLE, st.sampled_from(["", "", "*", "+", "-", "?"])),
    st.sampled_from(["%bab", "%f[%a]", "()", "%1"]),
)
PIECE = st.recursive(ITEM, lambda inner: st.lists(inner, min_size=1, max_size=3).map(lambda all_: f"({''.join(all_)})"))
PATTERN = st.builds(
    lambda start, pieces, end: start + "".join(pieces) + end,
    st.sampled_from(["", "^"]), st.lists(PIECE, min_size=1, max_size=5), st.sampled_from(["", "$"]),
)  # fmt: skip


@pytest.fixture(scope="module", params=["by lua", "place by place", "by ours"])
def compare(request: pytest.FixtureRequest) -> Any:
    source = {
        "by lua": SOURCE,
        "place by place": SOURCE.replace(b"STEPS = 1e8", b"STEPS = 30"),
        "by ours": SOURCE.replace(b"PATTERN_MAX = 500", b"PATTERN_MAX = 0"),
    }[request.param]
    assert (source == SOURCE) == (request.param == "by lua")
    runtime = lua51.LuaRuntime(encoding=None, unpack_returned_tuples=True, register_eval=False)
    return runtime.eval(COMPARE)(source)


@settings(max_examples=500, deadline=None)
@given(
    text=st.text("aabbc1_ .]^$%", max_size=12),
    pattern=PATTERN,
    first=st.integers(-6, 14),
    replacement=st.sampled_from(["x", "%0%0", "%1", "<%1>", "%%", "%2"]),
)
def test_matches_equal_those_of_lua(compare: Any, text: str, pattern: str, first: int, replacement: str) -> None:
    theirs, ours = compare(text.encode(), pattern.encode(), first, replacement.encode())
    assert ours == theirs
