"""The selection of the cases that CI runs."""

from itertools import product

from tests.support.variants import most_diverse


def test_the_kept_cases_cover_every_value_of_every_parameter():
    ids = ["-".join(values) for values in product(("bitcask", "rocksdb"), ("leader", "follower"), "012")]
    assert most_diverse(ids, 3) == ["bitcask-leader-0", "rocksdb-follower-1", "bitcask-leader-2"]
    assert sorted(most_diverse(ids, 100)) == sorted(ids)
