"""Whatever the source does to a key, the standby's commands make it equal, and a small change costs little."""

from __future__ import annotations

import random

import pytest

from respkv.admin.standby.writes import all_writes, update_writes
from respkv.constants.tunables import Tunables
from respkv.keyspace.system import PAGES_BUCKET, parse_page_key
from respkv.storage.record import MARKER, MARKER_VALUE, Record
from respkv.storage.unreadable import columns_of
from tests.support.engines import random_page_limits
from tests.support.mirroring import COMMANDS, LATER_MS, Mirroring, Workload, words
from tests.support.seeds import seeds

ITEMS = [f"item{number}" for number in range(10_000)]
PAIRS = [word for number, item in enumerate(ITEMS) for word in (number, item)]
STREAM = [
    *(f"XADD k {n}-1 f v" for n in range(3000)),
    "XGROUP CREATE k g 0",
    "XREADGROUP GROUP g c COUNT 2000 STREAMS k >",
]


@pytest.fixture(params=["bitcask", "rocksdb"])
def run(tmp_path, request):
    with Mirroring(tmp_path, tunables=Tunables(page_items_max=16), engine=request.param) as run:
        yield run


@pytest.mark.sample(10)
@pytest.mark.parametrize("seed", seeds(1, 6))
@pytest.mark.parametrize("kind", COMMANDS)
def test_the_target_equals_the_source_after_every_update(tmp_path, kind, seed):
    tunables = Tunables(**random_page_limits(random.Random(seed + 1)), string_deltas_max=4)
    with Mirroring(tmp_path, tunables=tunables, engine="rocksdb" if seed % 3 == 2 else None) as run:
        Workload(run, kind, seed, is_timed=seed % 2 == 0).check(40 if seed else 8)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setup", "changes"),
    [
        (STREAM, "XADD k MAXLEN 3000 * f v;XREADGROUP GROUP g d COUNT 1 STREAMS k >;XACK k g 900-1;XDEL k 700-1"),
        ([("HSET", "k", *PAIRS)], f"HSET k 5 v;HDEL k 6;HPEXPIREAT k {LATER_MS} FIELDS 1 7;HPERSIST k FIELDS 1 7"),
        ([("ZADD", "k", *PAIRS)], "ZADD k inf item5;ZPOPMIN k"),
        ([("SADD", "k", *ITEMS)], "SADD k new;SPOP k"),
        ([("RPUSH", "k", *ITEMS)], "LPUSH k new;RPOP k;LREM k 1 item5000;LINSERT k AFTER item70 new;RPOPLPUSH k k"),
        ([("SET", "k", b"x" * (9 << 20))], "SETBIT k 77 1;APPEND k more;SETBIT k 80000000 0;SETRANGE k 5 new"),
        ([("JSON.SET", "k", "$", str(PAIRS).replace("'", '"'))], "JSON.SET k $[9] 1;JSON.ARRPOP k $ 5;JSON.DEL k $[0]"),
    ],
    ids=["stream", "hash", "zset", "set", "list", "string", "json"],
)
def test_a_small_change_to_a_large_value_sends_and_reads_little(run, monkeypatch, setup, changes):
    run(*setup)
    run.send()
    engine, reads = run.mirror.engines[0], []
    for read in (engine.versions, engine.get):
        monkeypatch.setattr(engine, read.__name__, lambda *args, read=read: reads.append(read(*args)) or reads[-1])
    for change in [*changes.split(";"), "PEXPIRE k 100000", *changes.split(";"), "PERSIST k"]:
        reads.clear()
        run(change)
        assert sum(len(word) for command in run.send() for word in command) < 300, change
        assert len(reads) < 50, change  # of 600 pages or more
        assert len(repr(reads)) < 100_000, change
    run.check()


def test_the_edit_of_a_filter_sends_its_bits_counts_and_new_layers_but_not_the_rest(run):
    run("BF.RESERVE k 0.01 4000 EXPANSION 10", ("BF.MADD", "k", *ITEMS[:3980]))
    run.send()
    for start in range(3980, 4030, 5):
        run(("BF.MADD", "k", *ITEMS[start : start + 5]))
        assert b"UNLINK" not in [name for name, *_ in run.send()]
        run.check()
    assert run("BF.CARD k") > 4000


@pytest.mark.slow
@pytest.mark.parametrize(("adding", "removing"), [("HSET", "HDEL"), ("ZADD", "ZREM"), ("SADD", "SREM")])
def test_scattered_writes_are_read_from_the_deltas(tmp_path, adding, removing):
    with Mirroring(tmp_path) as run:
        run((adding, "k", *PAIRS))
        run.send()
        run((adding, "k", *[word for number in range(100) for word in (number + 0.5, f"new{number}")]))
        run((removing, "k", *ITEMS[::100]))
        assert not run.mirror.update.shards[0].pages
        run.check()


def test_a_large_value_that_has_expired_since_is_not_sent_again(run):
    run(("HSET", "k", *PAIRS[:200]), "PEXPIRE k 10")
    run.send()
    run("HSET k f v", "PEXPIRE k 20")
    now_ms = run.sources[0].db.now_ms
    for later_ms, first in ((19, "RESTORE"), (20, "UNLINK")):
        assert [each.command[0] for each in update_writes(run.mirror, {(0, b"k")}, now_ms + later_ms)] == [first]


@pytest.mark.parametrize("renewal", ["PEXPIRE k 1000", "HPEXPIRE k 1000 FIELDS 1 7", "HPERSIST k FIELDS 1 7"])
def test_a_renewal_restores_what_has_expired_at_the_standby(run, renewal):
    run(("HSET", "k", *PAIRS[:200]), renewal.replace("1000", "10").replace("HPERSIST k", "HPEXPIRE k 10"))
    run.send()
    run(renewal)
    run.sources[0].db.now_ms += 20
    run.check()


def test_an_edit_discards_the_count_that_a_reader_of_the_standby_has_cached(run):
    run(("PFADD", "k", *ITEMS[:3000]))
    for item in ITEMS[3000:3005]:
        run.check()
        run.target.run([words("PFCOUNT k")])
        while not run(("PFADD", "k", item := item + "+")):
            pass


@pytest.mark.parametrize(("pattern", "shards"), [(None, [0]), (None, [0, 1]), (b"?", [0, 1])])
@pytest.mark.parametrize("flush", ["FLUSHDB", "FLUSHALL"])
def test_a_flush_deletes_only_the_keys_of_its_shards_and_databases(tmp_path, flush, pattern, shards):
    with Mirroring(tmp_path, shards=2, pattern=pattern) as run:
        for shard in (0, 1):
            run(f"SET {shard} 0", "SELECT 1", f"SET {shard} 1", shard=shard)
        if flush == "FLUSHDB":
            run.mirror.definitions = lambda: pytest.fail("the indexes of database 0 would be rebuilt")
        for shard in shards:
            run(flush, shard=shard)
            assert pattern is None or [b"FLUSHDB", b"ASYNC"] not in run.send()
        run.check()


def lose(run, keys):
    run.feed(0, columns_of(run.mirror.engines[0], {key: [Record(MARKER, 0, MARKER_VALUE)] for key in keys}))


def test_the_standby_keeps_a_lost_key_until_it_is_replaced(run):
    run("SET k v", ("SADD", "large", *ITEMS[:100]))
    run.send()
    lose(run, [b"k", b"large"])
    run.check()
    run("SET k w", "DEL large", "SADD large new")
    run.check()


def test_a_lost_page_does_not_stop_updates(run):
    run(*STREAM[:100])
    run.send()
    run("XADD k * f v")
    pages = run.mirror.engines[0].keys_in(PAGES_BUCKET)
    lose(run, [sorted(pages, key=parse_page_key)[1]])  # that of the first entries
    run.check()
    run("XADD k * f v")
    differences = []
    assert not list(update_writes(run.mirror, None, 0, differences.append)), "it must not be deleted"
    assert not list(all_writes(run.mirror, 0, differences.append))
    assert len(differences) == 2
    run.check()
    run("XTRIM k MAXLEN 3")
    run.check()
