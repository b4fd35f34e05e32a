"""A set of key names behaves the same in memory and on disk."""

from contextlib import closing

import pytest

from respkv.admin.transfer import key_names
from respkv.admin.transfer.key_names import KeyNames


@pytest.mark.parametrize("recent", [7, 10_000])
def test_names_are_added_found_removed_and_listed(monkeypatch, recent):
    monkeypatch.setattr(key_names, "_RECENT_NAMES_MAX", recent)
    added = [b"", b"\0\xff", *(b"%d" % number for number in range(1200))]
    with closing(KeyNames()) as names:
        for name in added * 2:
            names.add(name)
        assert names.missing([*added, b"\0"]) == {b"\0"}
        names.remove([b"", b"1199", b"absent"])
        assert names.missing(added) == {b"", b"1199"}
        assert sorted(name for batch in names.batches(100) for name in batch) == sorted(added[1:-1])
