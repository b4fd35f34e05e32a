"""Writes the items of an RDB file to an import's target, and counts what became of them.

A key appears whole or not at all, so an import that has stopped can be continued by one that keeps existing keys. For
that, a large collection is assembled under a *staging key* and then renamed. Its name depends only on the key's name,
so the next import removes a staging key that an interrupted one has left.

The short strings without expiry among a batch of keys form a *string group*. One MSETNX or MSET writes it, at half the
cost of a SET for each. If the target refuses that or does not answer, the keys are sent again one by one, so only
single commands decide what becomes of an existing key or an error.
"""

from __future__ import annotations

import hashlib
from collections import deque
from functools import partial
from itertools import count
from operator import attrgetter
from typing import Any, Final, Literal

import hiredis

from respkv.admin.client import error_code
from respkv.admin.transfer.declarations import CREATE, Command, Converted
from respkv.admin.transfer.files import Declaration, Item, Key, Library, Position
from respkv.admin.transfer.target.connection import Target, TargetError
from respkv.admin.transfer.target.doubts import check_written
from respkv.admin.transfer.target.indexes import describe_rejected, is_skippable
from respkv.admin.transfer.target.pieces import is_large, restoring
from respkv.admin.transfer.target.tally import Tally
from respkv.admin.transfer.target.unsupported import Unsupported
from respkv.keyspace.hash_slot import slot_of
from respkv.keyspace.values import KEY_BYTES_MAX
from respkv.replies.errors import KnownError, busy_key
from respkv.system.clock import SYSTEM_CLOCK

OnExisting = Literal["fail", "keep", "replace"]
"""What an import does with a key, library, index or alias that the target already has."""

_REMOVALS: Final = {
    KnownError.INDEX_EXISTS: "FT.DROPINDEX",
    KnownError.NAME_TAKEN_BY_INDEX: "FT.DROPINDEX",
    KnownError.ALIAS_EXISTS: "FT.ALIASDEL",
    KnownError.NAME_TAKEN_BY_ALIAS: "FT.ALIASDEL",
}
"""For each error that says that the name of an index or alias is taken, the command that frees the name."""
_STAGING_MARK: Final = b":respkv-import:"
_GROUPED_BYTES_MAX: Final = 512  # of a key's name and value


def staging_key(name: bytes) -> bytes:
    """Returns the staging key of `name`. It has the same slot, and the same prefix for the sake of ACL patterns."""
    prefix, slot = name + _STAGING_MARK, slot_of(name)
    if len(prefix) + 16 > KEY_BYTES_MAX:
        prefix = _STAGING_MARK + hashlib.sha256(name).hexdigest().encode()
    return next(key for number in count() if slot_of(key := b"%b%x" % (prefix, number)) == slot)


class Restorer:
    """Restores the items of one RDB file, given in the order of their positions. Every method may raise ClientError.

    Set `groups_strings` only for a target with one shard: a string group that spans shards costs more than it saves.
    """

    def __init__(
        self,
        target: Target[Position],
        tally: Tally,
        on_existing: OnExisting,
        unsupported: Unsupported,
        *,
        groups_strings: bool,
    ) -> None:
        self._unsupported = unsupported
        self._target = target
        self._tally = tally
        self._on_existing = on_existing
        self._replaces = on_existing == "replace"
        self._condition = () if self._replaces else (b"NX",)  # of SET
        self._last_at = 0  # the offset of the furthest item that was submitted
        self._unfinished: set[int] = set()  # the offsets of the submitted items that have no outcome yet
        self._maybe_written: set[int] = set()  # those of the items that an unacknowledged command may have written
        self._doubtful: list[Item] = []  # those of them whose names were taken when they were sent again
        self._declared: set[Command] = set()  # the finished declarations, which may share an offset
        self._absent_at: int | None = None  # that of the last huge string that the target did not have
        self._groups_strings = groups_strings
        self._group: dict[bytes, Key] = {}  # the string group that is being filled, by name
        self._group_database = 0
        self._keys_until_send = 0  # keys outside the group count too, so that a retry never goes far back in the file
        self._sent_groups: dict[Position, list[Key]] = {}  # those without a reply, by their tag
        self._refused: deque[Key] = deque()  # the keys of refused groups, until they are sent again

    def reconnect(self) -> Position:
        """Call it while handling `TargetUnavailable`. Returns the position from which to submit the items again."""
        commands = self._target.reconnect()
        for tag in (each.tag for each in commands if each.may_be_applied):
            self._maybe_written.update([tag.at], (key.position.at for key in self._sent_groups.get(tag, ())))
        positions = [each.tag for each in commands] + [key.position for key in (*self._group.values(), *self._refused)]
        self._group, self._sent_groups, self._refused = {}, {}, deque()
        return min(positions, key=attrgetter("at"))

    def finish(self) -> None:
        """Waits for the outcome of all items."""
        self._send_group()
        self._target.flush()
        while self._refused:
            self._resend_refused()
            self._target.flush()
        for item in self._doubtful:
            check_written(self._target, item)

    def skip(self, key: Key) -> None:
        """Counts a key that the caller copies in another way."""
        if key.position.at > self._last_at:
            self._last_at = key.position.at
            self._tally.copied += 1

    def restore(self, item: Item) -> None:
        """Submits an item. Its outcome is known at the latest when the target is flushed."""
        self._tally.is_partial = True
        position = item.position
        if position.at > self._last_at:
            self._last_at = position.at
            self._unfinished.add(position.at)
            if isinstance(item, Key):
                self._tally.unconfirmed += 1
                if self._groups_strings and self._add_to_group(item):
                    return
        elif position.at not in self._unfinished or (isinstance(item, Declaration) and item.command in self._declared):
            return
        if self._refused:
            self._resend_refused()
        self._write(item)

    def _write(self, item: Item) -> None:
        """Submits the commands that write only `item`."""
        position = item.position
        self._target.select(position.database if isinstance(item, Key) else 0, position)
        if isinstance(item, Key):
            if item.string is not None:
                self._restore_string(item, item.string)
            elif is_large(payload := item.payload):
                self._restore_collection(item, payload)
            else:
                self._submit(item, *restoring(item.name, item.expire_ms, payload, replaces=self._replaces))
        elif isinstance(item, Library):
            command = "FUNCTION", "RESTORE", item.payload, "REPLACE" if self._replaces else "APPEND"
            self._target.add(0, command, position, on_reply=partial(self._library_replied, item))
        else:
            self._declare(item)
            self._declared.add(item.command)

    def _add_to_group(self, key: Key) -> bool:
        """Sends the string group if it is due, and adds `key` to the next. Returns False if it cannot join one."""
        name, value, database = key.name, key.string, key.position.database
        # A repeated name starts a new group, because MSETNX would not report it as a conflict.
        if not self._keys_until_send or database != self._group_database or name in self._group:
            self._send_group()
            self._group_database, self._keys_until_send = database, self._target.tunables.import_batch_commands
        self._keys_until_send -= 1
        if not self._groups_strings:  # sending has revealed a refusal
            return False
        if value is None or key.expire_ms or len(name) + len(value) > _GROUPED_BYTES_MAX:
            return False
        self._group[name] = key
        return True

    def _send_group(self) -> None:
        if not (keys := list(self._group.values())):
            return
        tag, command = keys[0].position, [b"MSET" if self._replaces else b"MSETNX"]
        for key in keys:
            command += key.name, key.string or b""
        self._target.select(tag.database, tag)
        self._group, self._sent_groups[tag] = {}, keys
        self._target.add(tag.database, command, tag, on_reply=partial(self._group_replied, tag))
        self._target.send()

    def _group_replied(self, tag: Position, reply: Any) -> bool:
        keys = self._sent_groups.pop(tag)
        if reply in (1, b"OK"):
            for key in keys:
                self._count(key, exists=False)
        else:
            self._refused += keys
            self._groups_strings = False  # more would probably be refused too
        return True

    def _resend_refused(self) -> None:
        while self._refused:
            self._write(self._refused.popleft())

    def _declare(self, item: Declaration) -> None:
        command, replaces = item.command, self._replaces
        is_converted = isinstance(command, Converted)
        if replaces and command[0] != CREATE:
            command = b"FT.ALIASUPDATE", *command[1:]

        def accepts(reply: Any) -> bool:
            error = KnownError.of(reply)
            if not isinstance(reply, hiredis.ReplyError) or (is_converted and error not in _REMOVALS):
                return is_skippable(reply)
            if self._on_existing == "fail":
                exists = error in (KnownError.INDEX_EXISTS, KnownError.ALIAS_EXISTS)
                return exists and self._may_have_written(item)
            # An alias has no index if an existing alias was kept in place of that index.
            return error in _REMOVALS or (not replaces and error is KnownError.NOT_AN_INDEX_NAME)

        reply = self._target.call(0, command, item.position, accepts)
        conflict = KnownError.of(reply)
        if is_converted and isinstance(reply, hiredis.ReplyError) and conflict not in _REMOVALS:
            self._unsupported.add_definition(describe_rejected(command, reply))
            self._unsupported.report()
        elif conflict and replaces:
            self._target.add(0, (_REMOVALS[conflict], command[1]), item.position)
            self._target.add(0, command, item.position)
            self._target.flush()
        elif conflict and self._on_existing == "keep":
            self._tally.kept_declarations += 1

    def _may_have_written(self, item: Item) -> bool:
        """Whether an earlier attempt may be why the item's name is taken. If so, `finish` checks that."""
        if item.position.at not in self._maybe_written:
            return False
        self._doubtful.append(item)
        return True

    def _restore_string(self, key: Key, value: bytes) -> None:
        """Uses SET, which costs the target much less than RESTORE."""
        if len(value) > self._target.tunables.import_atomic_string_bytes_max and self._may_overwrite(key):
            database = key.position.database
            self._absent_at = key.position.at  # a retry must set the expiry even if it finds the key
            self._target.add(database, ("SET", key.name, value), key.position)
            if key.expire_ms:
                self._target.add(database, ("PEXPIREAT", key.name, key.expire_ms), key.position)
            self._target.flush()
            self._finish(key, exists=False)
        elif key.expire_ms:
            self._submit(key, (b"SET", key.name, value, b"PXAT", b"%d" % key.expire_ms, *self._condition))
        else:
            self._submit(key, (b"SET", key.name, value, *self._condition))

    def _may_overwrite(self, key: Key) -> bool:
        """Whether an unconditional SET may write `key`."""
        return self._replaces or (
            self._on_existing == "fail"
            and (self._absent_at == key.position.at or self._call(key, "EXISTS", key.name) == 0)
        )

    def _restore_collection(self, key: Key, payload: bytes) -> None:
        staging, replaces = staging_key(key.name), self._replaces
        exists = not replaces and self._call(key, "EXISTS", key.name) == 1
        if not exists:
            for command in restoring(staging, key.expire_ms, payload, replaces=True):
                self._target.add(key.position.database, command, key.position)
            self._target.flush()  # the key must not be renamed if a piece was rejected
            reply = self._call(key, "RENAME" if replaces else "RENAMENX", staging, key.name)
            if replaces and isinstance(reply, hiredis.ReplyError):  # the value has expired
                self._call(key, "DEL", key.name)
            exists = reply == 0
        if exists:
            self._call(key, "DEL", staging)
        self._finish(key, exists=exists)

    def _call(self, key: Key, *command: Any) -> Any:
        """Returns the reply to a command in the database of `key`.

        An error reply raises ClientError, unless it is for a missing key, or for EXISTS, which only saves work and
        which a user who may only write cannot run.
        """

        def accepts(reply: Any) -> bool:
            is_error = isinstance(reply, hiredis.ReplyError)
            return not is_error or command[0] == "EXISTS" or KnownError.of(reply) is KnownError.NO_SUCH_KEY

        return self._target.call(key.position.database, command, key.position, accepts)

    def _submit(self, key: Key, command: Any) -> None:
        """Submits the one command that writes `key`."""
        on_reply = partial(self._key_replied, key)
        self._target.add(key.position.database, command, key.position, on_reply=on_reply)

    def _key_replied(self, key: Key, reply: Any) -> bool:
        is_error = isinstance(reply, hiredis.ReplyError)
        if is_error and error_code(reply) != "BUSYKEY":
            self._tally.unconfirmed -= 1
            return False
        return self._count(key, exists=is_error or reply is None)

    def _library_replied(self, library: Library, reply: Any) -> bool:
        self._unfinished.remove(library.position.at)
        if not isinstance(reply, hiredis.ReplyError):
            return True
        if KnownError.of(reply) not in (KnownError.LIBRARY_EXISTS, KnownError.FUNCTION_EXISTS):
            return False
        self._tally.kept_libraries += self._on_existing == "keep"
        return self._on_existing == "keep" or self._may_have_written(library)

    def _finish(self, key: Key, *, exists: bool) -> None:
        if not self._count(key, exists=exists):
            raise TargetError(f"{busy_key().text} ({key.name[:60].decode(errors='replace')})", "BUSYKEY")

    def _count(self, key: Key, *, exists: bool) -> bool:
        """Counts a key that was written, or was not because it `exists`. Returns whether the import may continue."""
        self._unfinished.remove(key.position.at)
        tally = self._tally
        tally.unconfirmed -= 1
        if not exists:
            tally.copied += 1
            if key.expire_ms:
                tally.expired += key.expire_ms <= SYSTEM_CLOCK.unix_ms()
        elif self._on_existing == "keep":
            tally.kept += 1
            tally.maybe_copied += key.position.at in self._maybe_written
        elif self._may_have_written(key):
            tally.copied += 1
        else:
            return False
        return True
