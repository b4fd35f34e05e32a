"""Every engine survives kill -9 and a full disk, and reports corruption instead of returning less or wrong data."""

from __future__ import annotations

import os
import random
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from respkv.storage.engine import Engine
from respkv.storage.errors import Damaged
from respkv.storage.opening import ENGINES, check_directory, last_index, open_engine
from tests.support.engine_data import ALL, LAYOUT, frozen_contents, put, run

pytestmark = pytest.mark.parametrize("name", ENGINES)

# Entry N adds key N, with an expiry, and deletes key N - 50. The file size limit stands in for a full disk.
WRITER = """
import itertools, pathlib, random, resource, sys
from respkv.storage.batch import Batch
from respkv.storage.errors import Failed
from respkv.storage.opening import open_engine

assert "rocksdict" not in sys.modules
layout = dict(buckets=9, bucket_of=lambda key: int(key[:1]), hidden=range(8, 9), groups=[range(4), range(4, 8)])
engine = open_engine(pathlib.Path(sys.argv[1]), sys.argv[2], **layout)
try:
    for index in itertools.count(1):
        batch = Batch(engine)
        batch.put(b"1:%d" % index, random.Random(index).randbytes(index % 3 * 3000), expire_ms=index)
        batch.delete(b"1:%d" % max(0, index - 50))
        engine.append(index, 1, index, batch.columns())
        if index % 30 == 0:
            point = engine.sync_point()
            point.run()
            engine.synced_to(point)
            print(engine.synced, flush=True)
        if index == 100 and sys.argv[3] == "full":
            sys.dont_write_bytecode = True  # the limit would truncate the files
            resource.setrlimit(resource.RLIMIT_FSIZE, (20_000, 20_000))
except OSError as error:
    assert error.errno == 27, error
    assert engine.get(b"1:100").value == random.Random(100).randbytes(3000)
    try:
        engine.append(index + 1, 1, 0, Batch(engine).columns())
    except Failed:
        engine.close()
        sys.exit(0)
sys.exit(1)
"""


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["kill", "full"])
def test_the_data_is_at_exactly_one_index_after_a_fault(tmp_path: Path, name: str, fault: str) -> None:
    command = [sys.executable, "-c", WRITER, str(tmp_path), name, fault]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as writer:
        assert writer.stdout is not None
        reported = [writer.stdout.readline() for _ in range(3)]
        if fault == "kill":
            writer.kill()
        synced = int([*reported, *writer.stdout][-1])
    assert writer.returncode == (-signal.SIGKILL if fault == "kill" else 0)
    assert not any(finding.is_damage for finding in check_directory(tmp_path, **LAYOUT))
    index = last_index(tmp_path)
    with open_engine(tmp_path, name, **LAYOUT) as engine:
        assert engine.applied == engine.clock_ms == index >= synced >= 90
        assert frozen_contents(engine.freeze(ALL)) == {
            b"1:%d" % each: (1, each, random.Random(each).randbytes(each % 3 * 3000))
            for each in range(index - 49, index + 1)
        }
        assert engine.key_count(ALL) == engine.expiring_count == len(engine.deadlines.due(index, 99)) == 50
        put(engine, b"0later")


def value_of(number: int) -> bytes:
    return random.Random(number).randbytes(200)


def write_files(path: Path, name: str) -> Path:
    """Writes 300 keys, and returns the file that holds the value of key 150."""
    with open_engine(path, name, **LAYOUT, segment_bytes=1 << 14) as engine:
        for number in range(300):
            put(engine, b"1:%d" % number, value=value_of(number))
        point = engine.sync_point()
        point.run()
        engine.synced_to(point)
        run(engine.maintain())
    return next(file for file in path.rglob("*") if file.is_file() and value_of(150)[50:80] in file.read_bytes())


def read_everything(engine: Engine) -> None:
    keys = [key for _, part in engine.scan(ALL) for key in part]
    assert len(keys) == 300
    for key in keys:
        assert engine.find(key) == value_of(int(key[2:]))


def test_a_flipped_bit_is_neither_a_value_nor_the_end_of_a_scan(tmp_path: Path, name: str) -> None:
    file = write_files(tmp_path, name)
    data = bytearray(file.read_bytes())
    data[data.index(value_of(150)[50:80])] ^= 1
    file.write_bytes(data)
    assert [finding.file for finding in check_directory(tmp_path, **LAYOUT) if finding.is_damage] == [file]
    reported: list[Damaged] = []
    with open_engine(tmp_path, name, reported.append, **LAYOUT) as engine:
        for read in (
            lambda: engine.get(b"1:150"),
            lambda: read_everything(engine),
            lambda: frozen_contents(engine.freeze(ALL)),
            lambda: list(engine.export()),
            lambda: run(engine.verify()),
        ):
            with pytest.raises(Damaged):
                read()
        assert [corruption.file for corruption in reported] == [file] * 5


@pytest.mark.parametrize("fault", ["missing", "truncated"])
def test_a_missing_or_truncated_file_is_corruption(tmp_path: Path, name: str, fault: str) -> None:
    file = write_files(tmp_path, name)
    if fault == "missing":
        file.unlink()
    else:
        os.truncate(file, file.stat().st_size // 2)
    assert any(finding.is_damage for finding in check_directory(tmp_path, **LAYOUT))
    with pytest.raises(Damaged):
        open_engine(tmp_path, name, **LAYOUT)
