"""Tests respkv without the libraries that have no wheels for Python 3.15."""

from __future__ import annotations

import os
import random
import subprocess
import sys
import tomllib
from importlib import import_module
from pathlib import Path
from unittest.mock import Mock

import pytest
import redis
from packaging.requirements import Requirement

from respkv import scripting
from respkv.keyspace.rdb import compression
from respkv.keyspace.rdb.strings import never_suspend
from respkv.search.declaring import LANGUAGES
from tests.sim.cluster import Sim
from tests.support.running import embedded_server

ROOT = Path(__file__).parents[2]
LIBRARY = "#!lua name=lib\nredis.register_function('incr', function(keys) return redis.call('INCR', keys[1]) end)"
WORDS = (
    "running generously universities skies häuser aufeinanderfolgenden continuellement corriendo nazionalità "
    "opgravingen informações kirjoissamme házakban evlerinden pembelajaran важнейшими ανθρώπων المكتبات लड़कियों"
)


def dependencies(python: str) -> set[str]:
    listed = map(Requirement, tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"])
    return {each.name for each in listed if not each.marker or each.marker.evaluate({"python_version": python})}


def test_only_python_3_15_does_without_the_compiled_libraries() -> None:
    assert dependencies("3.11") == dependencies("3.14")
    assert dependencies("3.14") - dependencies("3.15") == {"lupa", "pystemmer", "python-neo-lzf"}
    assert dependencies("3.15") - dependencies("3.14") == {"snowballstemmer"}


@pytest.mark.parametrize("language", LANGUAGES)
def test_both_stemmers_find_the_same_stems(language: str) -> None:
    compiled = pytest.importorskip("Stemmer").Stemmer(language)
    pytest.importorskip("snowballstemmer")
    pure = getattr(import_module(f"snowballstemmer.{language}_stemmer"), f"{language.title()}Stemmer")()
    assert pure.stemWords(WORDS.split()) == compiled.stemWords(WORDS.split())


def test_lzf_data_is_decompressed_and_rejected_as_by_the_library(monkeypatch: pytest.MonkeyPatch) -> None:
    lzf, rng, cases = pytest.importorskip("lzf"), random.Random(1), []
    for _ in range(200):
        parts = [rng.randbytes(rng.randint(1, 60)) * rng.choice((1, 1, 2, 40)) for _ in range(6)]
        value = b"".join(rng.choices(parts, k=rng.randint(1, 30)))
        packed = lzf.compress(value, 2 * len(value) + 8)
        at, size = rng.randrange(len(packed)), len(value)
        cases += [(packed, size), (packed, size + 1), (packed, max(1, size - 1)), (packed[:at] or b"\xff", size)]
        cases += [(packed[:at] + rng.randbytes(1) + packed[at + 1 :], size), (packed + b"\0x", size)]
    expected = [compression.decompress(*case, never_suspend) for case in cases]
    monkeypatch.setattr(compression, "lzf", None)
    assert [compression.decompress(*case, never_suspend) for case in cases] == expected
    assert None not in expected[::6]


def test_a_long_decompression_in_python_can_be_suspended(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compression, "lzf", None)
    assert compression.decompress(b"\0x" * 50_000, 50_000, check := Mock()) == b"x" * 50_000
    assert check.call_count > 10


def test_a_replica_without_lua_keeps_scripts_and_their_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("lupa")
    with Sim(shards=1) as sim:
        for module in ("respkv.scripting", "respkv.shard.state.libraries"):
            monkeypatch.setattr(f"{module}.has_lua", lambda: sim.world.current is sim["a"])
        client = sim.client("b")
        client.function_load(LIBRARY)
        assert client.fcall("incr", 1, "k") == 1
        assert client.eval("return redis.call('INCR', KEYS[1])", 1, "k") == 2
        sim.run(1)
        assert sim.call("b", "CLIENT PAUSE 100 WRITE") == b"OK"  # the node then looks for the function's flags
        assert client.fcall("incr", 1, "k") == 3
        dump = sim.call("b", "FUNCTION DUMP")
        sim.kill("a")
        sim.run_until(lambda: sim.leader(0) in ("b", "c"))
        assert (sim.call("b", "GET k"), sim.call("b", "FUNCTION DUMP")) == (b"3", dump)
        assert "Lua is not installed" in str(sim.call("b", "FCALL incr 1 k"))


@pytest.mark.slow
def test_a_node_without_the_libraries_lacks_only_lua(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("snowballstemmer")
    (tmp_path / "sitecustomize.py").write_text("import sys; sys.modules.update(lupa=None, lzf=None, Stemmer=None)")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    compressed = bytes.fromhex("00c30e412c0361626361e0ff02e115070162630a00d25733cec044e12b")
    with embedded_server(tmp_path / "data") as server, server.client() as client:
        client.restore("long", 0, compressed)
        client.restore("copy", 0, client.dump("long"))
        assert client.get("copy") == b"abc" * 100
        client.execute_command("FT.CREATE", "docs", "SCHEMA", "text", "TEXT")
        client.hset("doc", "text", "running generously")
        assert "b'doc'" in str(client.execute_command("FT.SEARCH", "docs", "runs", "NOCONTENT"))
        for command in (("EVAL", "return 1", 0), ("SCRIPT", "LOAD", "return 1"), ("FUNCTION", "LOAD", LIBRARY)):
            with pytest.raises(redis.ResponseError, match=r"Lua is not installed.*respkv\[lua\]"):
                client.execute_command(*command)
        tool = [sys.executable, "-m", "respkv"]
        subprocess.run([*tool, "export", tmp_path / "dump.rdb", "--url", server.url], check=True)
        status = subprocess.run([*tool, "status", "--url", server.url], capture_output=True, text=True, check=True)
        assert "Lua is not installed" in status.stdout
    assert scripting.missing_lua_warning(["n1"]) in next((tmp_path / "data").glob("*.log")).read_text()
