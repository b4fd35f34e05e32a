"""Converts an append-only log (AOF) to an RDB file, by replaying it in a temporary, unreplicated local shard.

The log is not replayed on the target. There, keys would expire before later commands renew them, a command could span
shards or be lost in a failover, FLUSHALL would delete unrelated data, and an error would leave a partial import.

An *unsupported key*, such as a vector set, is represented by a placeholder string, so that DEL, RENAME and
expiry apply to it. The placeholders that remain at the end are reported. A key whose name respkv does not accept
has an *alias* during the replay.
"""

from __future__ import annotations

import hashlib
import os
import tempfile
from collections.abc import Callable, Sequence
from mmap import mmap
from pathlib import Path
from typing import Any, Final, NamedTuple

from respkv.admin.transfer import OnIncomplete, OnProgress, files
from respkv.admin.transfer.aof import parser
from respkv.admin.transfer.aof.scratch import FROZEN_MS, ScratchShard
from respkv.admin.transfer.declarations import CREATE, describe_refused
from respkv.admin.transfer.files import Declaration, FileError, Item, Library, Output, Writer
from respkv.admin.transfer.rewriting import (
    EXPIRY_COMMANDS,
    MOVING_COMMANDS,
    for_client,
    keys_of,
    other_databases,
    with_other_database,
    writes_unsupported_type,
)
from respkv.admin.transfer.target.indexes import WITHOUT_EFFECT, changes_indexes
from respkv.admin.transfer.target.pieces import restoring
from respkv.admin.transfer.target.unsupported import Unsupported, out_of_range, unsupported_name
from respkv.commands.core.table import COMMANDS, resolve
from respkv.keyspace import rdb
from respkv.keyspace.hash_slot import SLOTS, slot_of
from respkv.keyspace.rdb.strings import UNLIMITED, Reader
from respkv.keyspace.rdb.values import STRING_CODE
from respkv.keyspace.system import DATABASES_MAX, LAYOUT
from respkv.replies.errors import KnownError
from respkv.replies.reply import RespError
from respkv.shard.protocol.operations import can_run
from respkv.shard.protocol.runs import command_of, sent_by
from respkv.storage.errors import StorageError
from respkv.storage.opening import open_engine
from respkv.system.clock import SYSTEM_CLOCK
from respkv.text.printable import printable

_BATCH_COMMANDS: Final = 1000
_BATCH_BYTES: Final = 1 << 20
_PLACEHOLDER_BYTES_MAX: Final = 200
_GLOBAL: Final = (b"FLUSHALL", b"FUNCTION", b"SWAPDB")  # their effect does not depend on the selected database
_USING_THE_CLOCK: Final = (b"XCLAIM", b"XAUTOCLAIM", b"XGROUP", b"XREADGROUP")  # for delivery and idle times
_SCRIPTS: Final = (b"EVAL", b"EVALSHA", b"FCALL")
_RELATIVE_EXPIRY: Final = (b"EXPIRE", b"PEXPIRE", b"SETEX", b"PSETEX", b"HEXPIRE", b"HPEXPIRE")
_EXPIRY_OPTIONS_AT: Final = {b"SET": 3, b"GETEX": 2}
_MAYBE_EMPTIED: Final = [b"written by " + name for name in (b"VREM", b"ARDEL", b"ARDELRANGE", b"FT.SUGDEL")]
"""The reasons of the placeholders whose key may be gone: no DEL is logged when its last element is removed."""
_USE_RDB: Final = "load the file in the server that wrote it, run SAVE, and import the RDB file"


class Part(NamedTuple):
    """One file of an append-only log."""

    name: str
    data: bytes | mmap


def convert(
    parts: Sequence[Part],
    output: Output,
    on_progress: OnProgress,
    on_incomplete: OnIncomplete,
    unsupported: Unsupported,
) -> None:
    """Writes an RDB file to `output` with the keys and functions that Redis would have after loading `parts`.

    `unsupported` collects the keys and commands that respkv cannot import. Raises FileError if a part is corrupt or
    unsupported, and OSError if I/O fails.
    """
    total, done = sum(len(part.data) for part in parts), 0
    try:
        with (
            tempfile.TemporaryDirectory(prefix="respkv-import-") as directory,
            open_engine(Path(directory), **LAYOUT) as engine,
        ):
            replay = _Replay(ScratchShard(engine), unsupported, lambda at: on_progress(done + at, total))
            for part in parts:
                try:
                    end = replay.load(part.data)
                except FileError as error:
                    raise FileError(f"{part.name}: {error}") from None
                done += len(part.data)
                if end < len(part.data):
                    problem = f"{part.name} ends with an incomplete command or transaction at byte {end}"
                    if part is not parts[-1]:
                        raise FileError(f"{problem}, but it is not the last file of the log; writes are missing")
                    on_incomplete(f"{problem}: its server has crashed or is still writing, or the copy is truncated")
            replay.write(output)
    except StorageError as error:
        raise FileError(f"cannot replay the log in {tempfile.gettempdir()}: {error}") from None


class _Replay:
    """Applies the files of an AOF to the temporary shard, in batches. `on_offset` gets the byte offset reached."""

    def __init__(self, shard: ScratchShard, unsupported: Unsupported, on_offset: Callable[[int], None]) -> None:
        self._shard = shard
        self._unsupported = unsupported
        self._on_offset = on_offset
        self._placeholder = os.urandom(16)  # followed by the reason
        self._stored_in = list(range(DATABASES_MAX))  # by database; SWAPDB changes this instead of rewriting keys
        self._aliased: dict[bytes, bytes] = {}  # the original name of each alias
        self._maybe_placeholders: set[tuple[int, bytes]] = set()  # by stored database and name
        self._aux: dict[bytes, bytes] = {}
        self._at = 0  # the offset of the current item
        self._batch: list[list[bytes]] = []
        self._batch_offsets: list[int] = []
        self._batch_bytes = 0

    def load(self, data: bytes | mmap) -> int:
        """Applies one file, and returns the offset after its last complete command or transaction."""
        on_foreign_indexes = self._unsupported.add_foreign_indexes
        start = files.check_prefix(data, on_foreign_indexes=on_foreign_indexes) if files.is_rdb(data) else 0
        end, database = parser.complete_end(data, start), 0
        if start and (version := files.aux_field(data, files.REDIS_VERSION_FIELD)):
            self._aux[files.REDIS_VERSION_FIELD] = version
        for item in files.read(data) if start else ():
            self._at = item.position.at
            self._restore(item)
        for at, words in parser.commands(data, start, end):
            self._at = at
            try:
                if words[0].upper() == b"SELECT":
                    database = _checked_database(int(words[1]))
                elif words[0].upper() == b"TRIMSLOTS":
                    self._trim_slots(words)
                elif command := for_client(words):
                    self._replay(database, command)
            except (IndexError, ValueError):
                raise _cannot_replay(self._at, words, "it is malformed") from None
        self._flush()
        return end

    def write(self, output: Output) -> None:
        """Writes the result as an RDB file, and records the unsupported keys that still exist."""
        writer = Writer(output, aux=self._aux)
        writer.add_libraries(self._shard.libraries())
        writer.add_declarations(self._shard.declarations())
        for key in self._shard.live_keys():
            name, value = self._aliased.get(key.name, key.name), b""
            if key.code == STRING_CODE and len(key.encoded) <= _PLACEHOLDER_BYTES_MAX:
                value = Reader(
                    key.encoded, 0, len(key.encoded), version=rdb.VERSION, available_bytes=UNLIMITED
                ).string()
            if value.startswith(self._placeholder):
                self._unsupported.add("key", value.removeprefix(self._placeholder).decode(errors="replace"), name)
            else:
                writer.add_encoded(self._stored_in.index(key.database), name, key.expire_ms, key.code, key.encoded)
        writer.close()

    def _restore(self, item: Item) -> None:
        database = item.position.database
        if isinstance(item, Library):
            self._add(0, [b"FUNCTION", b"RESTORE", item.payload, b"REPLACE"])
        elif isinstance(item, Declaration):
            self._change_indexes(list(item.command))
        elif database >= DATABASES_MAX:
            self._unsupported.add("key", out_of_range(database), item.name)
        elif item.unsupported_type:
            self._set_placeholder(database, item.name, item.unsupported_type, item.expire_ms)
        elif item.string is not None:
            self._set_string(database, item.name, item.string, item.expire_ms)
        else:
            for command in restoring(item.name, item.expire_ms, item.payload, replaces=False):
                self._add(database, list(map(_as_bytes, command)))

    def _trim_slots(self, words: list[bytes]) -> None:
        """Deletes the keys of the slots that another master has taken over: TRIMSLOTS RANGES count first last ..."""
        self._flush()
        for first, last in zip(words[3::2], words[4::2], strict=True):
            slots = range(max(0, int(first)), min(int(last) + 1, SLOTS))
            keys = [key for key in self._shard.keys_in(slots) if key not in self._aliased]
            for key in keys + [key for key in self._aliased.values() if slot_of(key) in slots]:
                self._add(0, [b"DEL", key])

    def _set_placeholder(self, database: int, key: bytes, unsupported_type: str, expire_ms: int) -> None:
        self._maybe_placeholders.add((self._stored_in[database], key))
        self._set_string(database, key, self._placeholder + f"of {unsupported_type}".encode(), expire_ms)

    def _set_string(self, database: int, key: bytes, value: bytes, expire_ms: int) -> None:
        expiry = [b"PXAT", b"%d" % expire_ms] if expire_ms else []
        self._add(database, [b"SET", key, value, *expiry])

    def _placeholder_reason(self, database: int, key: bytes) -> bytes:
        """The reason in the key's placeholder; empty if it has none."""
        if (place := (self._stored_in[database], key)) in self._maybe_placeholders:
            self._flush()
            if (value := self._shard.string(place[0], self._stored_name(key))).startswith(self._placeholder):
                return value.removeprefix(self._placeholder)
            self._maybe_placeholders.remove(place)
        return b""

    def _update_placeholders(self, database: int, command: list[bytes]) -> None:
        """Follows a placeholder that `command` moves, and deletes those of emptied keys whose names it reuses."""
        name, keys = command[0], keys_of(command)
        if name in EXPIRY_COMMANDS or (name in (b"SET", b"MSETEX") and b"XX" in map(bytes.upper, command[3:])):
            return
        moves_placeholder = False
        if name in MOVING_COMMANDS and keys:
            moves_placeholder = bool(self._placeholder_reason(database, keys[0]))
            database, keys = (other_databases(command) or [database])[0], keys[-1:]
        for key in keys:
            if self._placeholder_reason(database, key) in _MAYBE_EMPTIED:
                self._add(database, [b"DEL", key])
            if moves_placeholder:
                self._maybe_placeholders.add((self._stored_in[database], key))

    def _replay(self, database: int, command: list[bytes]) -> None:
        name = command[0]
        if name == b"SCRIPT":  # Redis 6.2 logs LOAD and FLUSH, although it logs the effects of the scripts
            return
        if name in _SCRIPTS:
            raise _cannot_replay(self._at, command, "the log has scripts instead of their effects")
        if name in _RELATIVE_EXPIRY or not {b"EX", b"PX"}.isdisjoint(_expiry_options(command)):
            raise _cannot_replay(self._at, command, "the log does not tell when this relative expiry began")
        others = list(map(_checked_database, other_databases(command)))
        if max([0 if name in _GLOBAL else database, *others]) >= DATABASES_MAX:
            self._replay_out_of_range(database, others, command)
            return
        if self._maybe_placeholders:
            self._update_placeholders(database, command)
        if changes_indexes(command):
            self._change_indexes(command)
        elif name not in COMMANDS or (name.startswith(b"BF.") and self._writes_unsupported_filter(database, command)):
            self._replay_unknown(database, command)
        elif name == b"RESTORE" and (unsupported_type := files.unsupported_type_in(command[1], command[3])):
            self._set_placeholder(database, command[1], unsupported_type, int(_with_absolute_ttl(command)[2]))
        elif not can_run(command) or not _is_data_command(command):
            raise _cannot_replay(self._at, command, "it is not a valid data command")
        elif name == b"SWAPDB":
            (first, second), stored_in = others, self._stored_in
            stored_in[first], stored_in[second] = stored_in[second], stored_in[first]
        elif others:
            self._add(database, with_other_database(command, self._stored_in[others[0]]))
        elif name in _USING_THE_CLOCK:
            self._flush()
            self._add(database, command)
            keys = map(self._stored_name, keys_of(command))
            expiries = filter(None, (self._shard.expire_ms(self._stored_in[database], key) for key in keys))
            self._flush(min([SYSTEM_CLOCK.unix_ms(), *(at_ms - 1 for at_ms in expiries)]))
        else:
            self._add(0 if name in _GLOBAL else database, _with_absolute_ttl(command))

    def _writes_unsupported_filter(self, database: int, command: list[bytes]) -> bool:
        return writes_unsupported_type(command) or bool(self._placeholder_reason(database, command[1]))

    def _change_indexes(self, command: list[bytes]) -> None:
        """Executes a search command, or records it as unsupported. Indexes stay in database 0 after a SWAPDB."""
        self._flush()
        reason = "which respkv does not have"
        if can_run(command) and _is_data_command(command):
            failure = self._shard.execute([command])
            if failure is None or KnownError.of(failure[1]) in WITHOUT_EFFECT:
                return
            reason = f"which failed with `{failure[1].text}`"
            if command[0] == CREATE:  # as for a foreign index in an RDB file
                self._unsupported.add_definition(describe_refused(command[1], failure[1].text))
                return
        self._unsupported.add("command", f"named {printable(command[0][:40])}, {reason}", command[1])

    def _replay_out_of_range(self, database: int, others: list[int], command: list[bytes]) -> None:
        """Records a command that uses a database above respkv's maximum as unsupported, and skips it.

        A MOVE to such a database deletes the key. Raises FileError if the command brings data into a supported
        database.
        """
        name = command[0]
        if others and min(others) < DATABASES_MAX:
            raise _cannot_replay(self._at, command, f"it takes data from a database above {DATABASES_MAX - 1}")
        self._unsupported.add("command", out_of_range(max([database, *others])), (keys_of(command) or [name])[0])
        if name == b"MOVE" and database < DATABASES_MAX:
            self._add(database, [b"DEL", command[1]])

    def _replay_unknown(self, database: int, command: list[bytes]) -> None:
        """Records a command that respkv lacks as unsupported, and sets its key to a placeholder.

        By the convention of Redis modules, the key is the first argument.
        """
        name = command[0][:40].decode(errors="replace")
        reason = "for an unsupported type" if command[0] in COMMANDS else "which respkv does not have"
        self._unsupported.add("command", f"named {name}, {reason}", command[min(1, len(command) - 1)])
        if len(command) > 1:
            self._maybe_placeholders.add((self._stored_in[database], command[1]))
            self._add(database, [b"SET", command[1], self._placeholder + f"written by {name}".encode(), b"KEEPTTL"])

    def _stored_name(self, key: bytes) -> bytes:
        if not unsupported_name(key):
            return key
        alias = self._placeholder + hashlib.sha256(key).digest()
        self._aliased[alias] = key
        return alias

    def _add(self, database: int, command: list[bytes]) -> None:
        if any(map(unsupported_name, keys := keys_of(command))):
            positions = set(map(id, keys))  # a value may be equal to a key
            command = [self._stored_name(word) if id(word) in positions else word for word in command]
        if len(self._batch) >= _BATCH_COMMANDS or self._batch_bytes >= _BATCH_BYTES:
            self._flush()
        self._batch.append(sent_by(self._stored_in[database], b"", command))
        self._batch_offsets.append(self._at)
        self._batch_bytes += sum(map(len, command))

    def _flush(self, now_ms: int = FROZEN_MS) -> None:
        batch, offsets = self._batch, self._batch_offsets
        self._batch, self._batch_offsets, self._batch_bytes = [], [], 0
        if failure := self._shard.execute(batch, now_ms):
            index, error = failure
            raise _cannot_replay(offsets[index], command_of(batch[index])[1], error.text)
        self._on_offset(self._at)


def _cannot_replay(at: int, command: Sequence[bytes], reason: str) -> FileError:
    shown = b" ".join(word[:60] for word in command[:2]).decode(errors="replace")
    return FileError(f"cannot replay `{shown}` at byte {at}: {reason}; {_USE_RDB}")


def _checked_database(number: int) -> int:
    if number < 0:
        raise ValueError(number)
    return number


def _is_data_command(command: list[bytes]) -> bool:
    """Read-only commands count too, because a PFCOUNT that updates its cached count is logged."""
    try:
        spec = resolve(command)
    except RespError:
        return False
    return spec.is_write or spec.is_readonly


def _expiry_options(command: list[bytes]) -> list[bytes]:
    start = _EXPIRY_OPTIONS_AT.get(command[0])
    return [word.upper() for word in command[start:]] if start else []


def _with_absolute_ttl(command: list[bytes]) -> list[bytes]:
    """Rewrites a RESTORE with a relative TTL to ABSTTL, counted from now. Other commands are returned unchanged.

    Redis before 7.0 logs RESTORE with a relative TTL, which starts again when the log is loaded.
    """
    if command[0] != b"RESTORE" or int(command[2]) <= 0 or b"ABSTTL" in map(bytes.upper, command[4:]):
        return command
    return [*command[:2], b"%d" % (SYSTEM_CLOCK.unix_ms() + int(command[2])), *command[3:], b"ABSTTL"]


def _as_bytes(word: Any) -> bytes:
    return word if isinstance(word, bytes) else str(word).encode()
