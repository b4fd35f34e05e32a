"""Opening stored data needs no compiled library that the node's first start did not load."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from respkv.constants.tunables import Tunables
from tests.support.cluster import wait_until
from tests.support.running import respkv
from tests.support.wire import Wire

# Lists the compiled libraries that are loaded. Once that list is renamed, any other dies as on a CPU that is too old.
SITE = """
import pathlib, resource, signal, sys
loaded, allowed = map(pathlib.Path(__file__).with_name, ("loaded", "allowed"))

def on_event(event, args):
    if event == "import" and args[1] and args[0].partition(".")[0] not in sys.stdlib_module_names:
        with loaded.open("a") as file:
            print(args[0], file=file)
        if allowed.exists() and args[0] not in allowed.read_text().split():
            resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
            signal.raise_signal(signal.SIGILL)

sys.addaudithook(on_event)
"""
WRITES = (
    "FT.CREATE hashes PREFIX 1 hash FILTER @n>0 SCHEMA n NUMERIC text TEXT",
    "FT.CREATE vectors SCHEMA v VECTOR HNSW 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2",
    """FT.CREATE documents ON JSON SCHEMA $.tags[?(@=~"a+")] AS tags TAG""",
    "HSET hash n 1 text running v abcd",
    """JSON.SET document $ {"tags":["a"]}""",
    "BF.ADD filter item",
    "PFADD counter item",
    "XADD stream * field value",
    "ZADD scores 1 item",
    "MSET " + " ".join(f"key:{number} value" for number in range(100)),
)


@pytest.mark.slow
def test_a_restart_needs_only_the_libraries_of_the_first_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("lupa")
    pytest.importorskip("usearch")
    (tmp_path / "sitecustomize.py").write_text(SITE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    tunables = Tunables(keydir_chunk_records=10)
    with respkv(tmp_path, tunables=tunables) as port, Wire(port) as wire:
        first_libraries = (tmp_path / "loaded").read_text()
        for command in WRITES:
            assert isinstance(wire(command.encode().split()), bytes | int), command
        assert wire([b"FUNCTION", b"LOAD", b"#!lua name=lib\nredis.register_function('f', function() end)"]) == b"lib"
        assert len(wire([b"SCRIPT", b"LOAD", b"return 1"])) == 40
        assert wire("FT.SEARCH hashes run NOCONTENT") == [1, b"hash"]
        digest = wire("DEBUG DIGEST")
    (tmp_path / "allowed").write_text(first_libraries)
    with respkv(tmp_path, tunables=tunables) as port, Wire(port) as wire:
        wait_until(lambda: b"SIGILL" in wire("INFO everything"), "search reports its libraries")
        assert wire("DEBUG DIGEST") == digest
        assert wire("HSET hash text walking") == 0
        assert wire("JSON.SET document $.tags []") == b"OK"
