"""A batch that holds a whole record chain."""

from respkv.keyspace.chains import ChainBatch
from respkv.keyspace.values import HASH
from respkv.storage.delta import flagged
from respkv.storage.opening import open_engine
from respkv.storage.record import Record
from tests.support.engine_data import LAYOUT


def test_each_encoding_has_the_deltas_after_their_base(tmp_path):
    chain = [Record(HASH, 0, b"base"), Record(HASH, flagged(0), b"first"), Record(HASH, flagged(0), b"second")]
    with open_engine(tmp_path, "bitcask", **LAYOUT) as engine:
        batch = ChainBatch(engine)
        batch.put_record(b"0key", chain[0])
        for delta in chain[1:]:
            batch.put_delta(b"0key", delta)
        columns = batch.columns()
        assert columns.records == b"".join(batch.in_parts()[1])
        engine.append(1, 1, 0, columns, {})
        assert engine.versions(b"0key", engine.bucket_of(b"0key")) == chain
