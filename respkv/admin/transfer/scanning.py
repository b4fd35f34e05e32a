"""Takes a snapshot with SCAN and DUMP from a server that refuses PSYNC, as hosted Redis services do.

The snapshot is not one point in time. Each key is read atomically, but at its own moment, and a key that is created or
renamed during the scan may be missed. SCAN may return a key twice, so the names already seen are kept in a temporary
SQLite database on disk.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from typing import Any

import hiredis

from respkv.admin.client import Address, ClientError, error_code, is_transient, parse_info
from respkv.admin.transfer import OnProgress
from respkv.admin.transfer.comparing import batches, databases, keys_of
from respkv.admin.transfer.definitions import is_server_failure
from respkv.admin.transfer.files import REDIS_VERSION_FIELD, FileError, Output, Writer
from respkv.admin.transfer.pipeline import ReadingPipeline, checked
from respkv.admin.transfer.target.indexes import declarations_at
from respkv.errors import is_unknown_command
from respkv.keyspace import rdb
from respkv.keyspace.rdb.values import VALKEY_VERSION
from respkv.system.clock import SYSTEM_CLOCK


def write_snapshot(
    masters: Sequence[Address],
    output: Output,
    on_progress: OnProgress,
    warn: Callable[[str], None],
    only_database: int | None,
) -> None:
    """Writes the keys and functions of one server, or of all masters of a Redis Cluster, as an RDB file.

    Raises ClientError if a request fails or slots move during the scan, FileError if the masters use incompatible RDB
    versions or the temporary directory is unwritable, and OSError if other I/O fails.
    """
    writer, aux = None, {REDIS_VERSION_FIELD: _redis_version(masters[0]).encode()}
    try:
        with failing_if_slots_move(masters), closing(sqlite3.connect("")) as seen:
            seen.execute("CREATE TABLE seen (db INTEGER, name BLOB, PRIMARY KEY (db, name)) WITHOUT ROWID")
            for database, name, expire_ms, payload in _scan(masters, on_progress, only_database):
                if not seen.execute("INSERT OR IGNORE INTO seen VALUES (?, ?)", (database, name)).rowcount:
                    continue
                version = rdb.version_of(payload)
                writer = writer or Writer(output, version, aux)
                if (version >= VALKEY_VERSION) != (writer.version >= VALKEY_VERSION):  # their type codes conflict
                    raise FileError("the masters use incompatible RDB versions; finish upgrading them first")
                writer.add(database, name, expire_ms, payload)
    except sqlite3.Error as error:
        raise FileError(f"cannot write to the temporary directory: {error}") from None
    writer = writer or Writer(output, aux=aux)
    with ReadingPipeline(masters[0]) as server:
        libraries = server.ask([("FUNCTION", "DUMP")])[0]
    if isinstance(libraries, bytes):
        writer.add_libraries(libraries)
    elif is_server_failure(libraries):
        checked(libraries)
    else:
        warn(f"functions are not copied, if the source has any: {libraries}")
    if not only_database:
        writer.add_declarations(declarations_at(masters[0], warn))
    writer.close()


def _redis_version(master: Address) -> str:
    with ReadingPipeline(master) as server:
        info = server.ask([("INFO", "server")])[0]
    return parse_info(info.decode(errors="replace")).get("redis_version", "") if isinstance(info, bytes) else ""


def _scan(
    masters: Sequence[Address], on_progress: OnProgress, only_database: int | None
) -> Iterator[tuple[int, bytes, int, bytes]]:
    """Yields the database, name, expiry and DUMP payload of each key."""
    counts, done = [], 0
    for master in masters:
        with ReadingPipeline(master) as server:
            counts.append(databases(server, only_database))
    total = sum(sum(each.values()) for each in counts)
    for master, numbers in zip(masters, counts, strict=True):
        with ReadingPipeline(master) as server:
            reply = server.ask([("PEXPIRETIME", "")])[0]
            has_expiretime = not is_unknown_command(reply) and error_code(reply) != "NOPERM"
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
        yield name, base_ms + expiry if expiry >= 0 else 0, payload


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
        raise ClientError("slots moved between the masters during the copy, so keys may be missing; run it again")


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
