"""A stored Bloom filter equals a plain bitmap, whatever is cached, batched, renamed or rolled back."""

from contextlib import closing
from random import Random

import pytest

from respkv.commands.core.table import resolve
from respkv.constants.tunables import Tunables
from respkv.keyspace import rdb
from respkv.keyspace.bloom import Header, hashes_of
from respkv.keyspace.collections.missing_pages import missing_pages
from tests.support.engines import random_page_limits
from tests.support.mirroring import words
from tests.support.one_shard import OneShard
from tests.support.seeds import seeds


class Model:
    def __init__(self, capacity, expansion):
        self.header = Header.new(0.01, capacity, expansion, scales=True)
        self.bitmap = bytearray(self.header.bitmap_bytes)

    def has(self, item):
        layers, hashes = self.header.layers, hashes_of(item)
        return any(all(self.bitmap[bit // 8] >> bit % 8 & 1 for bit in each.positions(hashes)) for each in layers)

    def add(self, item):
        layers = self.header.layers
        if self.has(item):
            return False
        if layers[-1].items == layers[-1].capacity:
            layers.append(self.header.next_layer())
            self.bitmap += bytes(layers[-1].stop - layers[-1].start)
        for bit in layers[-1].positions(hashes_of(item)):
            self.bitmap[bit // 8] |= 1 << bit % 8
        layers[-1].items += 1
        return True


def step(rng, run, model):
    items = [b"%d" % rng.randrange(50_000) for _ in range(rng.choice((1, 1, 5, 60)))]
    match rng.randrange(40):
        case 0:
            run("RENAME", "k", "other"), run("RENAME", "other", "k")
        case 1:
            run("COPY", "k", "other"), run("BF.ADD", "k", "not in the copy"), run("RENAME", "other", "k")
        case 2:
            run("RESTORE", "k", 0, run("DUMP", "k"), "REPLACE")
        case 3:
            assert run("EXPIRE", "k", 1000)
        case 4:
            layer = rng.choice(model.header.layers)
            start = rng.randrange(layer.start, layer.stop)
            chunk = rng.choice((bytes, rng.randbytes))(min(layer.stop - start, rng.choice((1, 9000))))
            model.bitmap[start : start + len(chunk)] = chunk
            run("BF.LOADCHUNK", "k", start + len(chunk) + 1, chunk)
        case 5 | 6:
            assert run("BF.MEXISTS", "k", *items) == list(map(model.has, items))
        case 7:
            assert run("MEMORY", "USAGE", "k") > 0
        case _:
            assert run("BF.MADD", "k", *items) == list(map(model.add, items))


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", seeds(1, 8))
def test_a_filter_equals_its_model(tmp_path, seed):
    rng = Random(seed)
    capacity, expansion = ((60, 50), (200, 2), (500_000, 2), (3000, 20))[seed % 4]
    shard = OneShard(tmp_path, "rocksdb" if seed % 3 == 2 else None, Tunables(**random_page_limits(rng)))

    def run(*command):
        return resolve(args := words(command)).fn(shard.db, args, shard.context)

    with closing(shard.engine):
        model = Model(capacity, expansion)
        shard(f"BF.RESERVE k 0.01 {capacity} EXPANSION {expansion}")
        for _ in range(150):
            shard.db.pages.limit(rng.choice((0, 20_000, 1 << 30)))
            if rng.random() < 0.05:  # an entry that is never applied
                shard.db.begin()
                run("BF.MADD", "k", *range(-200, 0))
                shard.db.end()
            with shard.batch():
                for _ in range(rng.choice((1, 1, 4))):
                    step(rng, run, model)
            if rng.random() < 0.2:
                shard.db.pages.clear()
                assert rdb.load(shard("DUMP k"), 1 << 30).content == (model.header, model.bitmap)
        assert not any(missing_pages(shard.engine))
