"""Fuzz target for input from an import's source: the reply to PSYNC, the snapshot and the replication stream.

The import's own classes run against a scripted socket and a target that discards commands. Nothing uses the network.
"""

from __future__ import annotations

import tempfile
import time
from collections import deque
from collections.abc import Iterable
from contextlib import ExitStack, suppress
from random import Random
from typing import Any
from unittest import mock

from respkv.admin.client import Address, ClientError
from respkv.admin.master import Master
from respkv.admin.transfer.files import FileError
from respkv.admin.transfer.live.following import Following
from respkv.admin.transfer.live.replication import Replication
from respkv.constants.tunables import Tunables
from respkv.keyspace import rdb
from respkv.resp.encoder import encode_commands
from tests.fuzz.clients import ARGUMENTS, WORDS
from tests.fuzz.rdb import rdb_file
from tests.fuzz.source import cut, mutate

HANG_S = 30
MARK = b"m" * 40
OFFSET = 100
WRITES = [
    line.encode().split()
    for line in (
        *("SELECT 1", "PING", "MULTI", "EXEC", "REPLCONF GETACK *", "CLUSTER SYNCSLOTS CONF", "FLUSHDB", "SWAPDB 0 1"),
        *("SET k v", "SET k a=(b)+|%~>*9999999 PXAT 9999999999999", "DEL k l", "PEXPIREAT k 9999999999999"),
        *("MOVE k 2", "COPY k l DB 3", "RENAME k l", "LMPOP 1 k LEFT", "MSETEX 1 k v"),
        *("XADD s MAXLEN ~ 5 LIMIT 9 1-1 f v", "XTRIM s MINID = 5", "HSET h f v", "HDEL h f", "FUNCTION DELETE a"),
        *("HPEXPIREAT h 9999999999999 FIELDS 1 f", "HSETEX h PXAT 9999999999999 FIELDS 1 f v"),
        *("VADD k VALUES 1 1 e", "BF.ADD k x", "BF.INSERT k CAPACITY 9 ITEMS x", "MOVE k 20"),
    )
] + [[b"RESTORE", b"k", b"0", rdb.with_footer([b"\0\1v"], 16), b"ABSTTL"]]


class ScriptedSocket:
    """Accepts both REPLCONF commands, returns `chunks` one by one, and is then closed by its peer."""

    def __init__(self, chunks: Iterable[bytes]) -> None:
        self._chunks = deque((b"+OK\r\n", b"+OK\r\n", *filter(None, chunks)))

    def recv(self, _size: int) -> bytes:
        return self._chunks.popleft() if self._chunks else b""

    def sendall(self, _data: bytes) -> None: ...

    def settimeout(self, _seconds: float) -> None: ...

    def close(self) -> None: ...


def _command(rng: Random, *, is_valid: bool) -> list[bytes]:
    command = list(rng.choice(WRITES))
    if not is_valid and rng.randrange(2):
        at = rng.randrange(1, len(command) + 1)
        command[at : at + rng.choice((1, 9))] = rng.choice(([], [rng.choice(ARGUMENTS)]))
    return command


def replication_streams(rng: Random) -> None:
    """A valid stream is consumed up to its exact end. Any other ends the import with an error, and never hangs it."""
    broken = rng.choice(("nothing", "resync", "header", "snapshot", "stream", "commands", "commands", "reconnect"))

    def sent(part: str, data: bytes) -> list[bytes]:
        data = mutate(rng, data, WORDS) if part == broken else data
        return [data] if part == "snapshot" else cut(rng, data)

    snapshot, has_mark = rdb_file(rng), rng.randrange(2)
    stream = encode_commands([_command(rng, is_valid=broken != "commands") for _ in range(rng.randrange(1, 6))])
    first = [
        *sent("resync", b"\n+FULLRESYNC id %d\r\n" % OFFSET),
        *sent("header", b"\n$EOF:%b\r\n" % MARK if has_mark else b"$%d\r\n" % len(snapshot)),
        *sent("snapshot", snapshot + MARK * has_mark),
        *sent("stream", stream),
    ]
    links = [first, sent("reconnect", b"+CONTINUE new\r\n"), [b"+FULLRESYNC other 0\r\n"]]
    temporary_file = tempfile.TemporaryFile
    with (
        ExitStack() as files,  # the import leaves its temporary files open until the process ends
        mock.patch("tempfile.TemporaryFile", side_effect=lambda: files.enter_context(temporary_file())),
        mock.patch("respkv.admin.client.connect", side_effect=map(ScriptedSocket, links)),
        mock.patch("respkv.admin.transfer.live.presence.Presence.objection", return_value=""),
        suppress(ClientError, FileError),
    ):
        source = Replication(Master([Address("source.invalid", 0)]), Tunables(import_retry_s=0))
        try:
            _replay(source, skips_unsupported=bool(rng.randrange(2)))
        finally:
            source.close()
            assert broken != "nothing" or source.consumed_offset == OFFSET + len(stream)
        return
    assert broken != "nothing"


def _replay(source: Replication, *, skips_unsupported: bool) -> None:
    """Waits until the source has sent everything, then replays its writes until the import reports the end."""
    deadline = time.monotonic() + HANG_S
    while not source.failure:
        assert time.monotonic() < deadline, "the thread that receives the stream has died"
        time.sleep(0.0005)
    target: Any = mock.Mock(
        now_ms=int, take_rejected=list, repeating=lambda action: action(), call=lambda *_: 0, keys_in=lambda _: []
    )
    with (
        mock.patch("respkv.admin.transfer.live.following.Target", return_value=target),
        mock.patch("respkv.admin.transfer.live.following.has_database", lambda _nodes, _tunables, number: number < 16),
        mock.patch("respkv.admin.transfer.live.skipping.key_positions", return_value=slice(1, 2)),
        Following([], master_count=1, skips_unsupported=skips_unsupported) as following,
    ):
        following.add_master(source)
        with (
            mock.patch.object(following, "_copy", side_effect=lambda _keys: following._stale.clear()),
            suppress(ClientError),
        ):
            while True:
                following.advance()
                assert time.monotonic() < deadline, "the end of the stream is not reported"
