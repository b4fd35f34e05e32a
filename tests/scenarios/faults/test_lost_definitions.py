"""A lost function library, script, index definition or alias spares the others, and can be replaced or deleted."""

from __future__ import annotations

import json
from contextlib import contextmanager
from hashlib import sha1

import pytest

from respkv.keyspace.rdb import dump_libraries
from respkv.keyspace.system import alias_key, index_key, library_key, script_key
from tests.sim.cluster import Sim
from tests.sim.faults.corruption import corrupt, settle, wait_intact
from tests.sim.storage import SMALL_FILES
from tests.support.replies import error

pytestmark = pytest.mark.slow

LOST = "the value is corrupt on disk"


def library(name):
    return f"#!lua name={name}\nredis.register_function('{name}', function() return 1 end)".encode()


def lost_keys(sim):
    return {key for shard in json.loads(sim.call("a", "CLUSTER VERIFY STATUS")) for key in shard["lost_keys"]}


@contextmanager
def losing(keys, commands, *, shards=2, restarts=True):
    """Yields a node that has lost the stored `keys` after `commands`, and checks that the block leaves it intact."""
    with Sim(1, shards=shards, engine="bitcask", read_cache_bytes=0, **SMALL_FILES) as sim:
        for command in commands:
            assert not isinstance(sim.call("a", command), Exception)
        settle(sim)
        for key in keys:
            corrupt(sim, "a", key, len(key) + 1)
        if restarts:
            sim.restart("a")
        sim.call("a", "DBSIZE")
        sim.call("a", "CLUSTER VERIFY START")
        sim.run_until(lambda: len(lost_keys(sim)) == len(keys), "the records are lost")
        yield sim
        sim.run_until(lambda: not lost_keys(sim), "no record is lost")
        wait_intact(sim)


def test_libraries():
    names = ["loaded", "restored", "deleted", "flushed"]
    commands = [["FUNCTION", "LOAD", library(name)] for name in (*names, "intact")]
    with losing([library_key(name.encode()) for name in names], commands) as sim:
        assert 'the function library "deleted" [FUNCTION DELETE deletes it]' in lost_keys(sim)
        assert all(LOST in error(sim.call("a", each)) for each in ("FCALL loaded 0", "FUNCTION DUMP", "FUNCTION LIST"))
        assert sim.call("a", ["FUNCTION", "LOAD", "REPLACE", library("loaded")]) == b"loaded"
        assert sim.call("a", ["FUNCTION", "RESTORE", dump_libraries([library("restored")]), "REPLACE"]) == b"OK"
        assert sim.call("a", "FUNCTION DELETE deleted") == b"OK"
        assert [sim.call("a", f"FCALL {name} 0") for name in ("loaded", "restored", "intact")] == [1, 1, 1]
        sim.run_until(lambda: len(lost_keys(sim)) == 1)
        assert (sim.call("a", "FUNCTION FLUSH"), sim.call("a", "FUNCTION LIST")) == (b"OK", [])


def test_a_library_that_is_still_cached_is_stored_again():
    load = ["FUNCTION", "LOAD", "REPLACE", library("cached")]
    with losing([library_key(b"cached")], [load], shards=1, restarts=False) as sim:
        assert sim.call("a", load) == b"cached"


def test_scripts():
    bodies = [b"return 0", b"return 1", b"return 2"]
    shas = [sha1(body, usedforsecurity=False).hexdigest().encode() for body in bodies]
    with losing(list(map(script_key, shas[:2])), [["SCRIPT", "LOAD", body] for body in bodies]) as sim:
        assert LOST in error(sim.call("a", ["EVALSHA", shas[0], "0"]))
        assert sim.call("a", ["EVALSHA", shas[2], "0"]) == 2
        assert sim.call("a", ["SCRIPT", "LOAD", bodies[0]]) == shas[0]
        sim.run_until(lambda: len(lost_keys(sim)) == 1)
        assert sim.call("a", "SCRIPT FLUSH") == b"OK"


def test_indexes_and_aliases():
    creates = [f"FT.CREATE {name} PREFIX 1 doc SCHEMA n NUMERIC" for name in ("lost", "intact")]
    user = "ACL SETUSER limited on nopass ~other* +@all"
    commands = [*creates, "FT.ALIASADD alias intact", "HSET doc n 1", user]
    with losing([index_key(b"lost"), alias_key(b"alias")], commands) as sim:
        assert sim.call("a", "FT.SEARCH intact * NOCONTENT") == [1, b"doc"]
        assert sim.call("a", "FT.ALIASDEL alias") == b"OK"
        assert all(LOST in error(sim.call("a", each)) for each in ("FT.SEARCH lost *", "FT.DROPINDEX lost DD"))
        with sim.connect("a") as wire:
            wire("AUTH limited any")
            assert LOST in error(wire("FT.DROPINDEX lost"))
        assert (sim.call("a", "FT.DROPINDEX lost"), sim.call("a", creates[0])) == (b"OK", b"OK")
        assert sim.call("a", "FT.SEARCH lost * NOCONTENT") == [1, b"doc"]
