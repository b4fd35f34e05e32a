"""A frozen view of a Bitcask reports corruption like any other read."""

from __future__ import annotations

from pathlib import Path

import pytest

from respkv.storage.bitcask.bitcask import Bitcask
from respkv.storage.errors import Damaged


@pytest.mark.parametrize("value_bytes", [10, 5000, 1 << 20])
@pytest.mark.parametrize("offset", [-1, -4, 3], ids=["key", "length", "value"])
def test_a_corrupt_record_is_reported_and_never_returned(tmp_path: Path, value_bytes: int, offset: int) -> None:
    with Bitcask(tmp_path) as store:
        reported: list[Damaged] = []
        store.on_damage = reported.append
        store.put(b"key", b"v" * value_bytes)
        [path] = tmp_path.glob("*.data")
        with path.open("r+b") as file:
            file.seek(file.read(4096).index(b"keyvvv") + len(b"key") + offset)
            file.write(b"\x7f")
        view = store.freeze(range(store.bucket_count))
        with pytest.raises(Damaged):
            [b"".join(stored.chunks) for stored in view]
        view.close()
        assert len(reported) == 1
