"""The read cache of a Bitcask always agrees with the stored data."""

from pathlib import Path

from hypothesis import given
from hypothesis import strategies as st

from respkv.storage.bitcask.bitcask import Bitcask
from respkv.storage.record import STRING, Columns, Record, encode_puts
from tests.support.fault_disk import FaultDisk

KEYS = [b"a", b"b", b"c", b"d"]


def _puts(cask: Bitcask, pairs: list[tuple[bytes, bytes]]) -> None:
    keys, values = [key for key, _ in pairs], [value for _, value in pairs]
    sizes, records = encode_puts(keys, values)
    cask.append(cask.applied + 1, 1, 1, Columns([0] * len(keys), keys, sizes, records))


@given(
    st.lists(
        st.tuples(
            st.sampled_from(["puts", "put", "expire", "later", "delete", "clear"]),
            st.sampled_from(KEYS),
            st.binary(max_size=40),
        ),
        max_size=30,
    ),
    st.sampled_from([1, 450, 20_000, 100_000]),
)
def test_cached_and_uncached_reads_agree(
    tmp_path_factory, steps: list[tuple[str, bytes, bytes]], cache_bytes: int
) -> None:
    directory: Path = tmp_path_factory.mktemp("cache")
    with (
        Bitcask(directory / "with", buckets=1, disk=FaultDisk(), cache_bytes=cache_bytes) as cached,
        Bitcask(directory / "without", buckets=1, disk=FaultDisk()) as plain,
    ):
        for action, key, value in steps:
            for cask in (cached, plain):
                if action == "puts":
                    _puts(cask, [(key, value), (b"a", value[::-1])])
                    continue
                batch = cask.batch()
                if action == "put":
                    batch.put(key, value)
                elif action == "expire":
                    batch.put(key, value, expire_ms=1 << 40)
                elif action == "later":
                    if key in cask:
                        batch.expire(key, (1 + len(value)) << 30)
                elif action == "delete":
                    batch.delete(key)
                else:
                    batch.clear()
                cask.commit(batch, cask.applied + 1, 1, 1)
            for _ in range(2):
                assert [cached.get_plain(0, k) for k in KEYS] == [plain.get_plain(0, k) for k in KEYS]
                assert [cached.find(k) for k in KEYS] == [plain.find(k) for k in KEYS]


def test_a_repeated_read_does_not_access_the_file(tmp_path: Path) -> None:
    with Bitcask(tmp_path, buckets=1, cache_bytes=1500) as cask:
        cask.put(b"key", b"value")
        assert cask.get_plain(0, b"key") == b"value"
        cask.numbered.clear()
        assert cask.get_plain(0, b"key") == b"value"


def test_a_string_with_an_expiry_is_cached_too(tmp_path: Path) -> None:
    with Bitcask(tmp_path, buckets=1, cache_bytes=1500) as cask:
        cask.put(b"key", b"value", expire_ms=5)
        for value, expire_ms in ((b"value", 5), (b"other", 6)):
            assert cask.find(b"key") == Record(STRING, expire_ms, value)
            numbered, cask.numbered = cask.numbered, []
            assert cask.find(b"key") == Record(STRING, expire_ms, value)
            assert cask.get_plain(0, b"key") is False
            cask.numbered = numbered
            cask.put(b"key", b"other", expire_ms=6)


def test_a_full_cache_is_emptied(tmp_path: Path) -> None:
    with Bitcask(tmp_path, buckets=1, cache_bytes=1500) as cask:
        for number in range(100):
            cask.put(b"%d" % number, b"x" * 100)
            assert cask.get_plain(0, b"%d" % number) == b"x" * 100
        assert len(cask.cache) <= 6
