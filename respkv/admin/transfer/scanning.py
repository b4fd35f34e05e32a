"""Takes a snapshot with SCAN and DUMP from a server that refuses PSYNC, as hosted Redis services do.

Each key is read at its own moment, and one that is created or renamed during the scan may be missed. A second scan
therefore checks that nothing has changed. The keys of the first are kept in a temporary SQLite database on disk, which
also detects that SCAN has returned a key twice.

A read can change a DUMP payload: it reorders a hash table that Redis is resizing, and PFCOUNT caches its result. If the
checksums of a key differ, its value is therefore read back from the file and compared.
"""

from __future__ import annotations

import os
import sqlite3
import zlib
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from typing import IO, Any, Final

import hiredis

from respkv.admin.client import Address, ClientError, error_code, is_transient, parse_info
from respkv.admin.transfer import OnIncomplete, OnProgress
from respkv.admin.transfer.comparing import batches, databases, keys_of
from respkv.admin.transfer.definitions import is_server_failure, read_libraries
from respkv.admin.transfer.equality import TTL_SLACK_MS, is_same_dump
from respkv.admin.transfer.files import REDIS_VERSION_FIELD, FileError, Writer
from respkv.admin.transfer.key_names import as_file_error
from respkv.admin.transfer.pipeline import ReadingPipeline, checked
from respkv.admin.transfer.target.indexes import declarations_to_copy
from respkv.admin.transfer.target.unsupported import Unsupported
from respkv.keyspace import rdb
from respkv.keyspace.rdb.values import VALKEY_VERSION
from respkv.keyspace.values import HASH, LIST, SET, SORTED_SET, STRING
from respkv.replies.errors import is_unknown_command
from respkv.system.clock import SYSTEM_CLOCK
from respkv.text.printable import printable

_Keys = Iterator[tuple[int, bytes, int, bytes]]
"""The database, name, expiry and DUMP payload of each key."""
_EXPIRE_MS_MAX: Final = (1 << 63) - 1
_CHANGED_BY_READS: Final = (STRING, LIST, SET, SORTED_SET, HASH)  # for the others, `is_same_dump` overlooks some writes


def write_snapshot(
    masters: Sequence[Address],
    output: IO[bytes],
    on_progress: OnProgress,
    on_incomplete: OnIncomplete,
    unsupported: Unsupported,
    only_database: int | None,
) -> None:
    """Writes the keys and definitions of one server, or of all masters of a Redis Cluster, as an RDB file.

    `output` is an empty file that is open for reading too.

    Raises ClientError if a request fails or slots move during the scan, FileError if the masters use incompatible RDB
    versions or the temporary directory is unwritable, and OSError if other I/O fails.
    """
    libraries = _libraries(masters, on_incomplete)
    declarations = [] if only_database else declarations_to_copy(masters[0], unsupported, on_incomplete)
    aux = {REDIS_VERSION_FIELD: _redis_version(masters[0]).encode()}
    first = _scan(masters, lambda done, total: on_progress(done, 2 * total), only_database)
    second = _scan(masters, lambda done, total: on_progress(total + done, 2 * total), only_database)
    with as_file_error(), failing_if_slots_move(masters), closing(sqlite3.connect("")) as seen:
        writer = _write_keys(first, seen, output, aux)
        writer.flush()
        output.flush()
        changed = _changed_key(second, seen, output)
    if changed is not None:
        on_incomplete(
            f"the source's key '{printable(changed[:60])}' changed during the scan, so the copy is not one point in "
            "time; stop all writes first"
        )
    writer.add_libraries(rdb.dump_libraries(libraries))
    writer.add_declarations(declarations)
    writer.close()


def _libraries(masters: Sequence[Address], on_incomplete: OnIncomplete) -> list[bytes]:
    found: dict[bytes, None] = {}
    try:
        for master in masters:
            with ReadingPipeline(master) as server:
                found |= dict.fromkeys(read_libraries(server.ask).values())
    except ClientError as error:
        if is_server_failure(error):
            raise
        on_incomplete(f"the source's functions cannot be listed: {error}")
    return list(found)


def _write_keys(keys: _Keys, seen: sqlite3.Connection, output: IO[bytes], aux: dict[bytes, bytes]) -> Writer:
    """Begins an RDB file of the version that the payloads have, and records the keys in `seen`."""
    writer = None
    seen.execute(
        "CREATE TABLE seen (db, name, expire_ms, crc, code, data_bytes, end_at, is_confirmed, PRIMARY KEY (db, name)) "
        "WITHOUT ROWID"
    )
    for database, name, expire_ms, payload in keys:
        if seen.execute("SELECT 1 FROM seen WHERE db = ? AND name = ?", (database, name)).fetchone():
            continue
        version = rdb.version_of(payload)
        writer = writer or Writer(output, version, aux)
        if (version >= VALKEY_VERSION) != (writer.version >= VALKEY_VERSION):  # their type codes conflict
            raise FileError("the masters use incompatible RDB versions; finish upgrading them first")
        writer.add(database, name, expire_ms, payload)
        data_bytes = len(payload) - rdb.OVERHEAD_BYTES
        row = database, name, expire_ms, zlib.crc32(payload), payload[0], data_bytes, writer.size_bytes
        seen.execute("INSERT INTO seen VALUES (?, ?, ?, ?, ?, ?, ?, 0)", row)
    return writer or Writer(output, aux=aux)


def _changed_key(keys: _Keys, seen: sqlite3.Connection, file: IO[bytes]) -> bytes | None:
    """Returns a key in which `keys` differ from `seen`, other than by having expired."""
    find = "SELECT crc, code, data_bytes, end_at FROM seen WHERE db = ? AND name = ? AND abs(expire_ms - ?) <= ?"
    for database, name, expire_ms, payload in keys:
        row = seen.execute(find, (database, name, expire_ms, TTL_SLACK_MS)).fetchone()
        if not row or (row[0] != zlib.crc32(payload) and not _has_value(file, name, payload, *row[1:])):
            return name
        seen.execute("UPDATE seen SET is_confirmed = 1 WHERE db = ? AND name = ?", (database, name))
    deleted = "SELECT name FROM seen WHERE NOT is_confirmed AND expire_ms NOT BETWEEN 1 AND ?"
    return next((name for (name,) in seen.execute(deleted, [SYSTEM_CLOCK.unix_ms() + TTL_SLACK_MS])), None)


def _has_value(file: IO[bytes], name: bytes, payload: bytes, code: int, data_bytes: int, end_at: int) -> bool:
    """Whether the value of `payload` equals the one of type `code` whose data ends at the offset `end_at` of `file`."""
    if rdb.type_of(payload) not in _CHANGED_BY_READS:
        return False
    file.seek(end_at - data_bytes)
    written = rdb.with_footer([bytes((code,)), file.read(data_bytes)], rdb.version_of(payload))
    file.seek(0, os.SEEK_END)
    with suppress(ClientError):  # the key has had an unsupported type
        return is_same_dump(name, written, payload)
    return False


def _redis_version(master: Address) -> str:
    with ReadingPipeline(master) as server:
        info = server.ask([("INFO", "server")])[0]
    return parse_info(info.decode(errors="replace")).get("redis_version", "") if isinstance(info, bytes) else ""


def _scan(masters: Sequence[Address], on_progress: OnProgress, only_database: int | None) -> _Keys:
    counts, done = [], 0
    for master in masters:
        with ReadingPipeline(master) as server:
            counts.append(databases(server, only_database))
    total = sum(sum(each.values()) for each in counts)
    for master, numbers in zip(masters, counts, strict=True):
        with ReadingPipeline(master) as server:
            reply = server.ask([("PEXPIRETIME", "")])[0]
            has_expiretime = not is_unknown_command(reply) and error_code(reply) != "NOPERM"
            server.waive_order()
            for database in sorted(numbers):
                if database:  # some services refuse SELECT
                    server.call("SELECT", str(database))
                for names in keys_of(server):
                    for batch, _ in batches(server, names):
                        for key in _dump(server, batch, has_expiretime=has_expiretime):
                            yield database, *key
                    done += len(names)
                    on_progress(done, total)


def _dump(server: ReadingPipeline, names: list[bytes], *, has_expiretime: bool) -> Iterator[tuple[bytes, int, bytes]]:
    """Yields the name, expiry and DUMP payload of each key that still exists, reading one payload at a time."""
    for name, replies in _ask_each(server, names, "PEXPIRETIME" if has_expiretime else "PTTL"):
        payload, expiry = map(checked, replies)
        if payload is None or expiry == -2:
            continue
        if not isinstance(payload, bytes) or len(payload) <= rdb.OVERHEAD_BYTES or not isinstance(expiry, int):
            raise ClientError(f"the source sent an invalid reply for key {name!r}; import an RDB file instead")
        base_ms = 0 if has_expiretime else SYSTEM_CLOCK.unix_ms()
        yield name, min(base_ms + expiry, _EXPIRE_MS_MAX) if expiry >= 0 else 0, payload


def _ask_each(server: ReadingPipeline, names: list[bytes], expiry_command: str) -> Iterator[tuple[bytes, list[Any]]]:
    """Yields each key with the replies to DUMP and `expiry_command`. Keys that had to be retried come last."""
    server.send_all([command for name in names for command in (("DUMP", name), (expiry_command, name))])
    failed = []
    for name in names:
        if any(map(is_transient, replies := server.next_replies(2))):
            failed.append(name)
        else:
            yield name, replies
    for name in failed:
        yield name, server.ask([("DUMP", name), (expiry_command, name)])


@contextmanager
def failing_if_slots_move(masters: Sequence[Address]) -> Iterator[None]:
    """Raises ClientError if slots move between `masters` while the block reads them one after another."""
    slots = _slot_ranges(masters)
    yield
    if _slot_ranges(masters) != slots:
        raise ClientError("slots moved between the masters while they were read, so keys may be missed; run it again")


def _slot_ranges(masters: Sequence[Address]) -> list[Any]:
    """The slot ranges with the ID of their master. Raises ClientError while a slot is being migrated."""
    if len(masters) == 1:
        return []
    for master in masters:
        with ReadingPipeline(master) as server:
            nodes = server.ask([("CLUSTER", "NODES")])[0]
        if not isinstance(nodes, hiredis.ReplyError) and b"->-" in nodes:
            raise ClientError("a slot of the source is being migrated, so keys may be missed; run it again afterwards")
    with ReadingPipeline(masters[0]) as server:
        return sorted((first, last, owner[2]) for first, last, owner, *_ in server.call("CLUSTER", "SLOTS"))
