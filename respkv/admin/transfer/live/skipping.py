"""Keeps the writes to unsupported data out of a live import with --skip-unsupported.

A *skipped key* exists at the source but not at the target, because respkv does not support its value, its name or its
database. A write that changes only skipped keys is skipped too. One that takes data from a skipped key to a copied key
ends the import. If the command does not tell whether a key is still unsupported, the key becomes stale
(`respkv.admin.transfer.live.following`), and its value at the source decides.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import cache
from typing import Final, NamedTuple

from respkv.admin.client import Address
from respkv.admin.transfer.files import unsupported_type_in
from respkv.admin.transfer.live.replication import Write
from respkv.admin.transfer.rewriting import EXPIRY_COMMANDS, MOVING_COMMANDS, other_databases, writes_unsupported_type
from respkv.admin.transfer.source import CannotContinue, key_positions
from respkv.admin.transfer.target.indexes import changes_indexes
from respkv.admin.transfer.target.unsupported import out_of_range, unsupported_name
from respkv.commands.access import keys_and_access
from respkv.commands.core.table import COMMANDS, resolve
from respkv.text.printable import printable

_GLOBAL: Final = (b"FLUSHALL", b"FUNCTION", b"SCRIPT", b"SWAPDB")  # they do not depend on the selected database
_REPLACING: Final = (b"SET", b"SETEX", b"PSETEX", b"GETSET", b"MSET", b"MSETEX", b"RESTORE", b"JSON.SET", b"JSON.MSET")


class Remainder(NamedTuple):
    """What is left to do for a write: a write to replay in its place, or keys that become stale, or nothing."""

    write: Write | None = None
    stale: Sequence[bytes] = ()


def is_unsupported(command: Sequence[bytes]) -> bool:
    """Whether respkv lacks a replicated command that may change keys."""
    return writes_unsupported_type(command) or (command[0] not in COMMANDS and not changes_indexes(command))


class Skipping:
    """Tracks the skipped keys, and counts the skipped writes. Raises ClientError when the import cannot continue.

    `has_database` tells whether the target has a database. `warn` names the first key that is skipped for each reason.
    """

    def __init__(self, has_database: Callable[[int], bool], warn: Callable[[str], None]) -> None:
        self.write_count = 0
        self._has_database = cache(has_database)
        self._key_positions = cache(key_positions)
        self._warn = warn
        self._reasons: set[str] = set()
        # By database, the keys with unsupported values, and whether each is known to exist. An unsupported command may
        # have removed the last element, and no DEL is replicated then.
        self._keys: defaultdict[int, dict[bytes, bool]] = defaultdict(dict)
        self._unverified: dict[tuple[int, bytes], bytes] = {}  # stale keys, with the unknown command that named each

    def add(self, database: int, key: bytes, reason: str = "", *, exists: bool = True) -> None:
        """Records a key with an unsupported value. It needs no `reason` if it has been reported."""
        if reason and key not in self._keys[database]:
            self._report(key, reason)
        self._keys[database][key] = exists

    def record_copy(self, database: int, key: bytes, reason: str, *, exists: bool) -> None:
        """Records the state of a stale key at the source. `reason` is empty unless the key is unsupported."""
        name = self._unverified.pop((database, key), None)
        if reason:
            self.add(database, key, reason)
        elif exists and name:
            raise CannotContinue(
                f"the source ran {_shown(name)}, which respkv does not have, on the copied key '{_shown(key)}'"
            )
        else:
            self._keys[database].pop(key, None)

    def record_keyless(self, write: Write) -> None:
        """Updates the skipped keys for SWAPDB, FLUSHDB or FLUSHALL; ignores other commands."""
        name, keys = write.command[0], self._keys
        if name == b"SWAPDB":
            first, second = other_databases(write.command)
            keys[first], keys[second] = keys[second], keys[first]
        elif name == b"FLUSHDB":
            keys.pop(write.database, None)
        elif name == b"FLUSHALL":
            keys.clear()

    def select(self, write: Write) -> Write | None:
        """Restricts a write to the databases that the target has. Returns None if nothing remains to be replayed."""
        database, command, _ = write
        others = other_databases(command)
        used = others if command[0] in _GLOBAL else [database, *others]
        missing = [each for each in used if not self._has_database(each)]
        if not missing:
            return write if self._has_database(database) else write._replace(database=0)
        if any(map(self._has_database, others)):
            raise CannotContinue(f"the source ran {_shown(command[0])} on data {out_of_range(missing[0])}")
        self.write_count += 1
        self._report(b" ".join(command[:2]), out_of_range(missing[0]))
        is_moved_away = command[0] == b"MOVE" and self._has_database(database)
        return write._replace(command=[b"DEL", command[1]]) if is_moved_away else None

    def skip_unsupported(self, source: Address, command: Sequence[bytes]) -> Sequence[bytes]:
        """Counts a command that `is_unsupported`, and returns the keys to pass to `reduce`."""
        name = command[0]
        keys = [command[1]] if writes_unsupported_type(command) else command[self._key_positions(source, name)]
        if not keys:
            raise CannotContinue(
                f"the source ran {_shown(name)}, which respkv does not have, and COMMAND INFO there is denied or does "
                "not tell its keys"
            )
        self.write_count += 1
        return keys

    def reduce(self, write: Write, keys: Sequence[bytes]) -> Remainder:
        """Updates the skipped keys for a write that has no stale key, and returns what is left to do."""
        database, command, _ = write
        name, known = command[0], self._keys[database]
        if is_unsupported(command):
            return self._reduce_unsupported(database, command, keys)
        if all(map(unsupported_name, keys)):
            self._report(keys[0], unsupported_name(keys[0]))
            return self._skip()
        if name in MOVING_COMMANDS:
            return self._reduce_move(write, keys[0], keys[-1])
        if name == b"RESTORE" and (unsupported_type := unsupported_type_in(keys[0], command[3])):
            self.add(database, keys[0], f"of {unsupported_type}")
            return self._skip(write._replace(command=[b"DEL", keys[0]]))
        skipped = {key for key in keys if key in known or unsupported_name(key)}
        if not skipped:
            return Remainder(write)
        if name in (b"DEL", b"UNLINK"):
            for key in skipped:
                known.pop(key, None)
            return Remainder(write._replace(command=[name, *(key for key in keys if not unsupported_name(key))]))
        spec, existing = resolve(command), {key for key in skipped if known.get(key, True)}
        only_adds = "denyoom" in spec.flags and name not in _REPLACING
        if name in EXPIRY_COMMANDS or (len(keys) == 1 and existing and only_adds):
            return self._skip()
        uses = [(command[at], access) for at, access in keys_and_access(spec, command)]
        read = [key for key, access in uses if key in existing and "access" in access]
        written = [key for key, access in uses if key not in skipped and "RO" not in access]
        if read and written and name not in _REPLACING:
            raise _feeds_copied_key(name, read[0], written[0])
        return Remainder(stale=keys)

    def _reduce_unsupported(self, database: int, command: Sequence[bytes], keys: Sequence[bytes]) -> Remainder:
        """The command of an unknown module may write any type, so the type of each new key must be verified."""
        stale = []
        for key in keys:
            if writes_unsupported_type(command) or key in self._keys[database]:
                self.add(database, key, f"written by {_shown(command[0])}", exists=False)
            else:
                self._unverified[database, key] = command[0]
                stale.append(key)
        return Remainder(stale=stale)

    def _reduce_move(self, write: Write, old: bytes, new: bytes) -> Remainder:
        """A master replicates RENAME, MOVE and COPY only if they succeed."""
        name, known = write.command[0], self._keys[write.database]
        database = (other_databases(write.command) or [write.database])[0]
        if unsupported_name(old):
            raise _feeds_copied_key(name, old, new)
        if unsupported_name(new):
            return Remainder(stale=[old, new])
        if old not in known:
            self._keys[database].pop(new, None)
            return Remainder(write)
        if name != b"COPY":
            del known[old]
        self.add(database, new, f"written by {_shown(name)} of a skipped key")
        return self._skip(Write(database, [b"DEL", new], write.end))

    def _skip(self, replacement: Write | None = None) -> Remainder:
        self.write_count += 1
        return Remainder(replacement)

    def _report(self, example: bytes, reason: str) -> None:
        if reason not in self._reasons:
            self._reasons.add(reason)
            self._warn(f"skipping data {reason} (for example '{_shown(example)}')")


def _feeds_copied_key(name: bytes, skipped: bytes, copied: bytes) -> CannotContinue:
    return CannotContinue(
        f"the source ran {_shown(name)}, which takes data from the skipped key '{_shown(skipped)}' to the copied key "
        f"'{_shown(copied)}'"
    )


def _shown(word: bytes) -> str:
    return printable(word[:60])
