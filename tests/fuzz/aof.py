"""Fuzz targets for Redis's append-only files and their manifest."""

from __future__ import annotations

import io
from contextlib import suppress
from random import Random

from respkv.admin.transfer import files
from respkv.admin.transfer.aof import parser
from respkv.admin.transfer.aof.replay import Part, convert
from respkv.admin.transfer.target.unsupported import Unsupported
from respkv.resp.encoder import encode_commands
from tests.fuzz.clients import ARGUMENTS, WORDS
from tests.fuzz.rdb import rdb_file
from tests.fuzz.replication import WRITES
from tests.fuzz.source import mutate

OTHER_WRITES = [
    line.encode().split()
    for line in ("SELECT 20", "MOVE k 20", "JSON.SET k $ 1", "XGROUP CREATE s g 0 MKSTREAM", "XCLAIM s g c 0 1-1")
]
MANIFEST = b'# comment\nfile a.base.rdb seq 1 type b\nfile "a b" seq 1 type h\nfile a.incr.aof seq 2 type i x 0\n'


def append_only_files(rng: Random) -> None:
    """A log is converted to a valid RDB file, or refused with FileError."""
    commands = [list(rng.choice(WRITES + OTHER_WRITES)) for _ in range(rng.randrange(1, 5))]
    if rng.randrange(2):
        command = rng.choice(commands)
        at = rng.randrange(1, len(command) + 1)
        command[at : at + rng.choice((1, 9))] = rng.choice(([], [rng.choice(ARGUMENTS)]))
    data = (b"" if rng.randrange(4) else rdb_file(rng)) + b"#TS:1\r\n" + encode_commands(commands)
    data = data if rng.randrange(3) else mutate(rng, data, WORDS)
    output = io.BytesIO()
    try:
        parser.is_aof(data)
        convert([Part("log", data)], output, lambda *_: None, lambda _: None, Unsupported(print, skips=True))
    except files.FileError:
        return
    files.check(output.getvalue())


def manifests(rng: Random) -> None:
    """A manifest names only files in its own directory, or is refused with FileError."""
    with suppress(files.FileError):
        names = parser.parse_manifest(
            mutate(rng, MANIFEST, (b"/", b"../", b'"', b"\\x00", b"\n", b" type ", b"9" * 5000))
        )
        assert names
        assert not any(b"/" in name or b"\0" in name for name in names)
