"""Compares the keys and definitions of the source and the target of an import.

The comparison covers values and expiry times. It excludes the encoding of a value and, in a stream's consumer groups,
the read counter, delivery times and counts, and consumers without pending entries. In a document, it excludes the order
of members, which Redis changes when it deletes one, and the difference between 1 and 1.0.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import chain
from typing import Final

import hiredis

from respkv.acl.standby import POSITION_KEY
from respkv.admin.client import ClientError, error_code, parse_info
from respkv.admin.transfer import OnIncomplete, OnProgress, definitions
from respkv.admin.transfer.data_types import TRANSFER_TYPES
from respkv.admin.transfer.definitions import ONLY_AT_SOURCE, ONLY_AT_TARGET, Difference
from respkv.admin.transfer.equality import TTL_SLACK_MS, is_same_dump, not_comparable
from respkv.admin.transfer.large import call_both
from respkv.admin.transfer.pipeline import Pipeline, checked
from respkv.admin.transfer.target.unsupported import unsupported_name
from respkv.keyspace.collections.data_types import TYPE_CODES, type_name
from respkv.keyspace.values import BLOOM
from respkv.text.printable import printable

_SCAN_COUNT: Final = 1000
_BATCH_BYTES: Final = 16 << 20
_LARGE_BYTES: Final = 1 << 20
_ABSENT: Final = (None, b"none")  # the replies of DUMP and TYPE for a missing key
_FILTER_TYPE: Final = type_name(BLOOM).encode()


def databases(source: Pipeline, only: int | None = None) -> dict[int, int]:
    """Returns the number of keys in each non-empty database, or in the database `only`.

    That database, or else database 0, is included even if INFO omits it, so that it is always scanned.
    """
    found = parse_info(source.text("INFO", "keyspace"))
    pairs = {int(name[2:]): text for name, text in found.items() if name.startswith("db")}
    counts = {number: int(text.partition(",")[0].partition("=")[2]) for number, text in pairs.items()}
    return {number: count for number, count in ({only or 0: 0} | counts).items() if only in (None, number)}


def keys_of(server: Pipeline) -> Iterator[list[bytes]]:
    """Yields the keys of the selected database in batches."""
    return (list(dict.fromkeys(names)) for names in server.scan(["SCAN"], "COUNT", _SCAN_COUNT))


def differences(
    sources: Sequence[Pipeline], target: Pipeline, on_progress: OnProgress, only_database: int | None = None
) -> Iterator[tuple[int, bytes, str]]:
    """Yields `(database, key, reason)` for each key that differs between the sources and the target.

    `sources` is one server, or all masters of a Redis Cluster. A standby's position is no data. Raises ClientError.
    """
    found = _differences(sources, target, on_progress, only_database)
    return (each for each in found if each[:2] != (0, POSITION_KEY))


def _differences(
    sources: Sequence[Pipeline], target: Pipeline, on_progress: OnProgress, only_database: int | None
) -> Iterator[tuple[int, bytes, str]]:
    counts, done = [databases(source, only_database) for source in sources], 0
    total = sum(sum(each.values()) for each in counts)
    numbers = databases(target, only_database).keys() | {number for each in counts for number in each}
    for server in (*sources, target):
        server.waive_order()
    for database in sorted(numbers):
        holding = [source for source, count in zip(sources, counts, strict=True) if database in count]
        for source in holding:  # the others may not even have this database
            source.call("SELECT", str(database))
        if not target.select(database):
            for name in chain.from_iterable(names for source in holding for names in keys_of(source)):
                yield database, name, "only at the source; the target has no such database"
            continue
        for source in holding:
            for names in keys_of(source):
                for batch, large in batches(source, names):
                    # A key may expire between the two reads, so a difference counts only if it is seen twice.
                    suspects = [name for name, _ in _different(source, target, batch, large=large)]
                    for name, reason in _different(source, target, suspects, large=large):
                        yield database, name, reason
                    done += len(batch)
                    on_progress(done, total)
        for names in keys_of(target):
            missing = names
            for source in holding:
                missing = [name for name, exists in _exist(source, missing) if not exists]
            for name, exists in _exist(target, missing):
                if exists:
                    yield database, name, ONLY_AT_TARGET


def definition_differences(
    sources: Sequence[Pipeline], target: Pipeline, on_incomplete: OnIncomplete, only_database: int | None = None
) -> list[Difference]:
    """Compares the definitions that an import would copy. Raises ClientError.

    The connections must be in database 0.
    """
    found: list[Difference] = []
    with _incomplete_if_denied("function libraries", on_incomplete):
        libraries = [definitions.read_libraries(source.ask) for source in sources]
        merged = {name: code for each in libraries for name, code in each.items()}
        ours = definitions.read_libraries(target.ask)
        for each in libraries:  # the masters of a Redis Cluster may have different versions
            found += definitions.library_differences(merged | each, ours)
    if only_database:  # the target may have been filled from other sources too
        return sorted({each for each in found if each.reason != ONLY_AT_TARGET})
    with _incomplete_if_denied("search indexes", on_incomplete):
        found += _index_differences(sources[0], target, on_incomplete)
    return list(dict.fromkeys(found))


@contextmanager
def _incomplete_if_denied(what: str, on_incomplete: OnIncomplete) -> Iterator[None]:
    try:
        yield
    except ClientError as error:
        if definitions.is_server_failure(error):
            raise ClientError(f"cannot compare the {what}: {error}", error.code) from None
        on_incomplete(f"{what} were not compared: {error}")


def _index_differences(source: Pipeline, target: Pipeline, on_incomplete: OnIncomplete) -> Iterator[Difference]:
    theirs, ours = definitions.read_indexes(source.ask), definitions.read_indexes(target.ask)
    for side, server, indexes, other in (("source", source, theirs, ours), ("target", target, ours, theirs)):
        definitions.resolve_aliases(server.ask, indexes, other.aliases)
        for name in sorted(indexes.unknown.keys() & other.commands.keys()):
            reason = indexes.unknown[name]
            on_incomplete(f"the search index '{printable(name)}' was compared only by name; at the {side}: {reason}")
        if not indexes.lists_aliases:
            on_incomplete(f"the {side} does not list its index aliases, so any that exist only there were not noticed")
    return definitions.index_differences(theirs, ours)


def _exist(server: Pipeline, names: list[bytes]) -> Iterator[tuple[bytes, bool]]:
    """Yields each key with whether the server has it. A MOVED or ASK reply counts as missing."""
    for name, reply in zip(names, server.ask([("EXISTS", name) for name in names]), strict=True):
        is_redirect = isinstance(reply, hiredis.ReplyError) and error_code(reply) in ("MOVED", "ASK")
        yield name, not is_redirect and bool(checked(reply))


def batches(server: Pipeline, names: list[bytes]) -> Iterator[tuple[list[bytes], bool]]:
    """Yields `(keys, is_large)`: batches whose values fit in memory together, and each large key alone."""
    batch: list[bytes] = []
    batch_bytes = 0
    for name, value_bytes in _sizes(server, names).items():
        if value_bytes > _LARGE_BYTES:
            yield [name], True
            continue
        if batch and batch_bytes + value_bytes > _BATCH_BYTES:
            yield batch, False
            batch, batch_bytes = [], 0
        batch.append(name)
        batch_bytes += value_bytes
    if batch:
        yield batch, False


def _sizes(server: Pipeline, names: list[bytes]) -> dict[bytes, int]:
    """Estimates the size of each key's DUMP payload; 0 if the key is gone, or the command is denied.

    In respkv, MEMORY USAGE omits the pages of a Bloom filter that have no set bit.
    """
    replies = server.ask([command for name in names for command in (("MEMORY", "USAGE", name), ("TYPE", name))])
    sizes = {name: size if isinstance(size, int) else 0 for name, size in zip(names, replies[::2], strict=True)}
    filters = [name for name, kind in zip(names, replies[1::2], strict=True) if kind == _FILTER_TYPE]
    infos = zip(filters, server.ask([("BF.INFO", name, "SIZE") for name in filters]), strict=True)
    return sizes | {name: info[0] for name, info in infos if isinstance(info, list)}


def _different(source: Pipeline, target: Pipeline, names: list[bytes], *, large: bool) -> Iterator[tuple[bytes, str]]:
    asked, is_same = ("TYPE", partial(_is_same_large, source, target)) if large else ("DUMP", is_same_dump)
    commands = [command for name in names for command in (("PTTL", name), (asked, name))]
    theirs, ours = call_both(source, target, commands)
    for at, name in enumerate(names):
        (their_ttl, their_value), (our_ttl, our_value) = theirs[2 * at : 2 * at + 2], ours[2 * at : 2 * at + 2]
        if isinstance(our_value, hiredis.ReplyError) and unsupported_name(name):
            our_value = b"none" if large else None
        if checked(their_value) in _ABSENT or checked(our_value) in _ABSENT:
            if their_value != our_value:
                yield name, ONLY_AT_SOURCE if our_value in _ABSENT else ONLY_AT_TARGET
        elif not is_same(name, their_value, our_value):
            yield name, "different value"
        elif (checked(their_ttl) < 0) != (checked(our_ttl) < 0) or abs(their_ttl - our_ttl) > TTL_SLACK_MS:
            yield name, "different expiry"


def _is_same_large(source: Pipeline, target: Pipeline, name: bytes, their_kind: bytes, kind: bytes) -> bool:
    if their_kind != kind:
        return False
    if (code := TYPE_CODES.get(printable(kind))) is None:
        raise not_comparable(name)
    if is_same := TRANSFER_TYPES[code].is_same_large:
        return is_same(source, target, name)
    (theirs,), (ours,) = call_both(source, target, [("DUMP", name)])
    return bool(checked(theirs) and checked(ours)) and is_same_dump(name, theirs, ours)
