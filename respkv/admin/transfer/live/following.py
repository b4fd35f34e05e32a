"""Applies the replication streams of the source's masters to the target, exactly once.

Writes are replayed in batches, and a transaction stays one transaction (`respkv.admin.transfer.live.batches`). Where
replaying a write might give another result than it had at the source, its keys become *stale at the target*:

- The target lost a node, so the outcome of a batch is unknown, and INCR or LPUSH cannot be repeated.
- The target was busy and refused a part of a batch, so a retry would change the order of its writes.
- A key or hash field may have expired at the target before the write arrived (`respkv.admin.transfer.live.deadlines`).
- The key has moved to another master, and the replication streams of two masters have no order between them.
- The target rejected the write, or the write also names a key that is stale.
- The write names a key of the target's own. The copy then decides whether the source has that key too.
- The write creates a Bloom filter, whose parameters may come from the source's configuration.
- The target did not confirm a SWAPDB of the key's database.
- A failover of the source has discarded the write.

A stale key is copied again, in all databases, together with the replication offset at which it was read. Writes to it
up to that offset are skipped.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Final, Self

import msgspec

from respkv.admin.client import Address, ClientError, Outcome, is_transient, outcome_of
from respkv.admin.transfer.declarations import Command
from respkv.admin.transfer.files import Item, Key, Library, unsupported_type_in
from respkv.admin.transfer.live.batches import PlannedWrite, ReplayBatch, WriteGroup
from respkv.admin.transfer.live.deadlines import NEVER, Deadlines
from respkv.admin.transfer.live.imported_definitions import ImportedDefinitions
from respkv.admin.transfer.live.imported_keys import ImportedKeys
from respkv.admin.transfer.live.protocol import interpreting
from respkv.admin.transfer.live.replication import Replication, Write
from respkv.admin.transfer.live.skipping import Skipping, is_unsupported
from respkv.admin.transfer.rewriting import is_replayable, keys_of, other_databases, without_filter_creation
from respkv.admin.transfer.source import START_AGAIN, CannotContinue, KeyState, Redirect, read_keys, unknown_master
from respkv.admin.transfer.target.connection import Target, TargetUnavailable, has_database
from respkv.admin.transfer.target.indexes import changes_indexes
from respkv.admin.transfer.target.pieces import restoring
from respkv.admin.transfer.target.unsupported import unsupported_name, unsupported_reason
from respkv.constants.tunables import DEFAULT_TUNABLES, Tunables
from respkv.keyspace.hash_slot import slot_of
from respkv.system.clock import SYSTEM_CLOCK
from respkv.text.printable import counted, printable

_BATCH_WRITES: Final = 4000
_BATCH_BYTES: Final = 8 << 20
_COPY_KEYS: Final = 50
_CLOCK_SKEW_MS: Final = 2000  # a leader expires keys by its own clock if that is within a second of the median
_REDIRECTS_MAX: Final = 5
_RETRY_S: Final = 1.0
_FLUSHING: Final = (b"FLUSHALL", b"FLUSHDB")
_SCRIPTS: Final = frozenset((b"EVAL", b"EVALSHA"))  # Redis before 7.0 may replicate these instead of their writes
_SKIP_UNSUPPORTED: Final = f"{START_AGAIN}, and with --skip-unsupported"


@dataclass(eq=False)
class _Master:
    """One master of the source.

    `copied` has the stale keys that were copied again from it, each with the replication offset at which it was read.
    `copied_until` is the highest of those offsets, and `replication_id` the history that they belong to.
    """

    replication: Replication
    copied: dict[bytes, int] = field(default_factory=dict)
    copied_until: int = -1
    replication_id: bytes = b""


class _Holders:
    """Tracks which master's writes to a key are replayed, when the source has several masters.

    A key's holder is the master it was last copied from, or else the first master that had a key in its slot.
    """

    def __init__(self) -> None:
        self._slots: dict[int, _Master] = {}
        self._migrated_slots: set[int] = set()
        self._keys: dict[bytes, _Master] = {}

    def holder(self, key: bytes) -> _Master:
        return self._keys.get(key) or self._slots[slot_of(key)]

    def move(self, key: bytes, master: _Master) -> None:
        if master is self._slots[slot_of(key)]:
            self._keys.pop(key, None)
        else:
            self._keys[key] = master

    def accepts(self, master: _Master, key: bytes, *, deletes: bool = False) -> bool:
        """Whether a write of `master` to `key` can be replayed.

        In a slot that has had keys on several masters, only the holder's writes can, and no deletions: a deletion may
        mean that the key has moved.
        """
        slot = slot_of(key)
        if self._slots.setdefault(slot, master) is not master:
            self._migrated_slots.add(slot)
        return slot not in self._migrated_slots or (not deletes and self.holder(key) is master)


class Following:
    """Replays the writes of one server, or of all masters of a Redis Cluster, on the target's `nodes`.

    Raises ClientError or FileError when the import cannot continue.

    With `only_database`, writes to the other databases are ignored. `warn` reports the search commands and the data
    that `skips_unsupported` omits (`respkv.admin.transfer.live.skipping`). `replaces` lets the source overwrite the
    target's own keys and definitions.
    """

    def __init__(
        self,
        nodes: Sequence[Address],
        *,
        master_count: int,
        only_database: int | None = None,
        skips_unsupported: bool = False,
        replaces: bool = False,
        tunables: Tunables = DEFAULT_TUNABLES,
        warn: Callable[[str], None] = lambda _text: None,
    ) -> None:
        self.write_count = 0
        self.copy_count = 0  # keys that were copied again
        self.copy_error = ""  # why stale keys cannot be copied at the moment
        self.replays = True  # if False, all keys that are written are copied again
        self._nodes = nodes
        self._warn = warn
        self._tunables = tunables
        self._connection: Target[PlannedWrite | None] | None = None
        self._masters: list[_Master] = []
        self._holders = _Holders() if master_count > 1 else None
        self._deadlines = Deadlines()
        self._imported_keys = ImportedKeys(replaces=replaces)
        self._imported_definitions = ImportedDefinitions(replaces=replaces)
        self._skipping = Skipping(partial(has_database, nodes, tunables), warn) if skips_unsupported else None
        self._only_database = only_database
        self._databases = {only_database or 0}
        self._stale: dict[bytes, None] = {}
        self._definitions: dict[bytes | Command, _Master] = {}  # the first master whose snapshot has each
        self._copy_at = 0.0

    @property
    def stale_count(self) -> int:
        return len(self._stale)

    @property
    def skip_count(self) -> int:
        """The number of writes in `write_count` that were skipped because they use unsupported data."""
        return self._skipping.write_count if self._skipping else 0

    @property
    def _target(self) -> Target[PlannedWrite | None]:
        """The target connection. It opens on first use, as an idle one might be closed while snapshots are copied."""
        self._connection = self._connection or Target(self._nodes, self._tunables)
        return self._connection

    def add_master(self, replication: Replication) -> None:
        """Adds a master whose writes are followed. Call it before that master's snapshot is copied."""
        self._masters.append(_Master(replication))

    def admit(self, item: Item) -> bool:
        """Records an item of the newest master's RDB snapshot, and returns whether to restore it.

        The newest master is that of the last `add_master` call.
        """
        master = self._masters[-1]
        if isinstance(item, Key):
            if is_admitted := self._admit_key(master, item):
                self._imported_keys.add(item.position.database, item.name)
            return is_admitted
        self._imported_definitions.add(item)
        return (
            self._definitions.setdefault(item.payload if isinstance(item, Library) else item.command, master) is master
        )

    def _admit_key(self, master: _Master, key: Key) -> bool:
        self._databases.add(key.position.database)
        if self._holders and not self._holders.accepts(master, key.name):
            self._mark_stale([key.name])
            return False
        payload = key.payload if key.string is None else None  # building it is costly, and a string has no fields
        self._deadlines.restored(key.position.database, key.name, key.expire_ms, payload)
        return True

    def skip(self, key: Key) -> None:
        """Records a key of the newest master's RDB snapshot whose value is unsupported."""
        if self._skipping and self._admit_key(self._masters[-1], msgspec.structs.replace(key, expire_ms=0)):
            self._skipping.add(key.position.database, key.name)

    def advance(self) -> bool:
        """Applies a batch of each master's writes and copies the stale keys; returns whether there were any writes."""
        before = self.write_count
        for master in self._masters:
            self._replay_batch(master)
        while self._stale and time.monotonic() >= self._copy_at:
            self._copy(list(islice(self._stale, _COPY_KEYS)))
        return self.write_count > before

    def _mark_stale(self, keys: Iterable[bytes]) -> None:
        self._stale.update(dict.fromkeys(keys))

    # --- replaying writes ---

    def _replay_batch(self, master: _Master) -> None:
        batch = ReplayBatch()
        first, start, now_ms = self.write_count, master.replication.consumed_offset, SYSTEM_CLOCK.unix_ms()
        for transaction in master.replication.transactions():
            self._check_history(master)
            batch.begin_transaction()
            for received in transaction:
                self._replay(master, received, batch, now_ms)
            if self.write_count - first >= _BATCH_WRITES or transaction[-1].end - start >= _BATCH_BYTES:
                break
        else:
            self._undo(master.replication.rewind())
        self._execute(batch.take())
        self._check_history(master)

    def _check_history(self, master: _Master) -> None:
        """After a failover, makes the keys stale whose copies may include discarded writes."""
        if master.replication_id != (current := master.replication.id):
            self._mark_stale(master.copied)
            master.copied, master.copied_until, master.replication_id = {}, -1, current

    def _undo(self, discarded: list[list[bytes]]) -> None:
        """Makes the keys of the `discarded` writes stale."""
        for command in discarded:
            if not (keys := keys_of(command)) and command[0] != b"SCRIPT":
                raise CannotContinue(f"a failover of the source has discarded {printable(command[0])}")
            self._mark_stale(keys)
        if discarded:
            undone = counted(len(discarded), "imported write")
            self._warn(f"undoing {undone} that the source's new master lacks; its failover may have lost more")

    def _replay(self, master: _Master, received: Write, batch: ReplayBatch, now_ms: int) -> None:
        """Adds a write to `batch`. A write without keys is executed at once, after the batch."""
        self.write_count += 1
        if received.end > master.copied_until:
            master.copied.clear()
        with interpreting(received.command):
            write = self._select(received)
            if write and self._skipping:
                write = self._skipping.select(write)
            if write is None:
                return
            self._use_databases([write.database, *other_databases(write.command)])
            if self._skipping and is_unsupported(write.command):
                keys = self._skipping.skip_unsupported(master.replication.address, write.command)
            else:
                keys = keys_of(write.command)
            planned = self._plan(master, write, keys, now_ms) if keys else None
        if write.command[0] in _SCRIPTS:
            self._target.repeating(lambda: self._imported_keys.check_script(self._target))
        if not keys:
            self._execute(batch.take())
            self._execute_keyless(master, write)
        elif planned:
            batch.add(planned)

    def _select(self, write: Write) -> Write | None:
        """Restricts a write to `only_database`, if that is set. Returns None if nothing remains to be replayed."""
        only, name = self._only_database, write.command[0]
        if only is None:
            return write
        if name in (b"FLUSHALL", b"FUNCTION"):
            return write._replace(database=only, command=[b"FLUSHDB"] if name == b"FLUSHALL" else write.command)
        used = {*other_databases(write.command), *([] if name == b"SWAPDB" else [write.database])}
        if used == {only}:
            return write._replace(database=only)
        if only in used:
            if name == b"SWAPDB":
                raise CannotContinue(f"the source swapped database {only} with one that is not imported")
            self._mark_stale(keys_of(write.command))  # MOVE or COPY
        return None

    def _use_databases(self, databases: list[int]) -> None:
        """Records that the source uses `databases`. If one is new, every key in `_Master.copied` is marked stale.

        A copy of a key covers only the databases that were known when it was made.
        """
        if not self._databases.issuperset(databases):
            self._databases.update(databases)
            for master in self._masters:
                self._mark_stale(master.copied)

    def _plan(self, master: _Master, write: Write, keys: Sequence[bytes], now_ms: int) -> PlannedWrite | None:
        """Returns the plan for replaying `write`, or None if it is skipped or its keys are copied from the source.

        In the latter case, each key whose last copy does not include the write becomes stale.
        """
        _, command, end = write
        if self._holders:
            deletes = command[0] in (b"DEL", b"UNLINK")
            self._mark_stale([key for key in keys if not self._holders.accepts(master, key, deletes=deletes)])
        uncopied = [key for key in keys if master.copied.get(key, -1) < end]
        if (
            len(uncopied) == len(keys)
            and self.replays
            and is_replayable(command)
            and self._stale.keys().isdisjoint(keys)
        ):
            if self._skipping:
                remainder = self._skipping.reduce(write, keys)
                self._mark_stale(remainder.stale)
                if remainder.write is None:
                    return None
                write, keys = remainder.write, keys_of(remainder.write.command)
            safe_until_ms = self._deadlines.safe_until(write.database, write.command, keys)
            if safe_until_ms > now_ms:
                self._deadlines.record(write.database, write.command, keys, now_ms)
                return PlannedWrite(write, keys, safe_until_ms)
        self._mark_stale(uncopied)
        return None

    def _execute(self, groups: list[WriteGroup]) -> None:
        """Replays `groups` of consecutive writes at the target, each as a transaction if that is needed and supported.

        The keys of a write that is withheld or rejected, or may have executed after its `safe_until_ms`, become stale.
        So do all keys of later writes that use one of them.
        """
        all_planned = [planned for group in groups for planned in group.writes]
        if not all_planned:
            return
        target = self._target
        withheld = target.repeating(lambda: self._imported_keys.claim_writes(target, all_planned))
        try:
            has_transactions = any(group.needs_transaction for group in groups) and target.has_transactions()
            for group in groups:
                commands = [
                    (each.write.database, without_filter_creation(each.write.command), each)
                    for each in group.writes
                    if each.write.end not in withheld
                ]
                if commands and has_transactions and group.needs_transaction:
                    target.add_transaction(commands)
                else:
                    for command in commands:
                        target.add(*command, may_fail=True)
            target.flush()
            now_ms = target.now_ms() if any(planned.safe_until_ms < NEVER for planned in all_planned) else 0
        except TargetUnavailable:
            target.reconnect()
            self._mark_stale(key for planned in all_planned for key in planned.keys)
            return
        now_ms = max(now_ms, SYSTEM_CLOCK.unix_ms())  # the connected node's clock may be the wrong one
        rejected = withheld | {planned.write.end for planned in target.take_rejected() if planned}
        wrong: set[bytes] = set()
        for write, keys, safe_until_ms in all_planned:
            if safe_until_ms <= now_ms + _CLOCK_SKEW_MS or write.end in rejected or not wrong.isdisjoint(keys):
                wrong.update(keys)
        self._mark_stale(wrong)
        self._imported_keys.forget_deleted(all_planned, wrong)

    def _execute_keyless(self, master: _Master, write: Write) -> None:
        """Applies FLUSHALL, SWAPDB, FUNCTION and the like to what is imported. An error is fatal, except for SWAPDB."""
        name = write.command[0]
        if name == b"FUNCTION":
            self._imported_definitions.replay_function(self._target, write.command)
            return
        if [word.upper() for word in write.command[:2]] == [b"SCRIPT", b"FLUSH"]:
            return  # other clients may need their scripts, and a surplus one does no harm
        if changes_indexes(write.command):
            if unsupported := self._imported_definitions.replay_search(self._target, write.command):
                if not self._skipping:
                    raise CannotContinue(f"cannot import {unsupported}", remedy=_SKIP_UNSUPPORTED)
                self._warn(f"skipping {unsupported}")
            return
        if name in _FLUSHING and self._holders:
            raise CannotContinue(f"one of several masters ran {name.decode()}")
        self._deadlines.record_keyless(write.database, write.command)
        if self._skipping:
            self._skipping.record_keyless(write)
        self._mark_stale([key for key, offset in master.copied.items() if offset >= write.end])
        if name == b"SWAPDB":
            self._swap(write)
        elif name in _FLUSHING:
            self._flush(write.database if name == b"FLUSHDB" else None)
        else:
            self._execute_once(write)

    def _execute_once(self, write: Write) -> None:
        name = write.command[0]
        while True:
            try:
                self._target.add(write.database, write.command, None)
                self._target.flush()
                return
            except TargetUnavailable as error:
                if outcome_of(error.code) is Outcome.UNKNOWN and name != b"SCRIPT":
                    shown = name.decode(errors="replace")
                    raise CannotContinue(f"it is unknown whether the target executed {shown}") from None
                self._target.reconnect()

    def _flush(self, database: int | None) -> None:
        """Deletes what is imported in `database`, or in all. The flush itself would also delete the target's own."""
        if not database:
            self._imported_definitions.drop_indexes(self._target)
        self._target.repeating(lambda: self._imported_keys.flush(self._target, database))

    def _swap(self, write: Write) -> None:
        """Executes SWAPDB. If the outcome is unknown or the target rejects it, all keys of both databases become stale.

        The target rejects it if the databases have too many keys.
        """
        target, databases = self._target, other_databases(write.command)
        if databases[0] == databases[1]:
            return
        target.repeating(lambda: self._imported_keys.check_swap(target, databases))
        try:
            target.add(write.database, write.command, None, may_fail=True)
            target.flush()
            if not target.take_rejected():
                self._imported_keys.swap(*databases)
                return
        except TargetUnavailable:
            target.reconnect()
        for database in databases:
            target.repeating(partial(self._mark_database_stale, database))

    def _mark_database_stale(self, database: int) -> None:
        for keys in self._target.keys_in(database):
            self._mark_stale(keys)
            for key in keys:
                self._imported_keys.add(database, key)

    # --- copying stale keys ---

    def _copy(self, keys: list[bytes]) -> None:
        """Copies stale keys from the source to the target. They stay stale if either is unavailable."""
        try:
            states = self._read(keys)
        except ClientError as error:
            if not is_transient(error):
                raise
            self.copy_error, self._copy_at = str(error), time.monotonic() + _RETRY_S
            return
        self.copy_error = ""
        for key, (_, state) in states.items():
            self._omit_unsupported(key, state)
        try:
            for database in sorted(self._databases):
                values = {key: state.values[database] for key, (_, state) in states.items() if database in state.values}
                self._write_copies(database, values)
        except TargetUnavailable:
            self._target.reconnect()
            return
        for key, (master, state) in states.items():
            self._record_copy(key, master, state)

    def _write_copies(self, database: int, values: dict[bytes, tuple[int, bytes | None]]) -> None:
        """Writes the keys that the source has in `database`, and deletes those of the others that are imported."""
        target, imported = self._target, self._imported_keys
        imported.claim_copies(target, database, [key for key, (_, payload) in values.items() if payload])
        deleted = []
        for key, (expire_ms, payload) in values.items():
            if payload:
                for command in restoring(key, expire_ms, payload, replaces=True):
                    target.add(database, command, None)
            elif imported.has(database, key) and not unsupported_name(key):  # the target refuses even its DEL
                target.add(database, ("DEL", key), None)
                deleted.append(key)
        target.flush()
        imported.remove(database, deleted)

    def _omit_unsupported(self, key: bytes, state: KeyState) -> None:
        """Makes the unsupported values in `state` absent. Raises CannotContinue if they may not be skipped."""
        for database, (_, payload) in state.values.items():
            reason = unsupported_reason(key, unsupported_type_in(key, payload)) if payload else ""
            if self._skipping:
                self._skipping.record_copy(database, key, reason, exists=bool(payload))
            elif reason:
                problem = f"cannot import the key '{printable(key[:60])}' {reason}"
                raise CannotContinue(problem, remedy=_SKIP_UNSUPPORTED)
            if reason:
                state.values[database] = 0, None

    def _record_copy(self, key: bytes, master: _Master, state: KeyState) -> None:
        del self._stale[key]
        self.copy_count += 1
        master.copied[key] = state.offset
        master.copied_until = max(master.copied_until, state.offset)
        if self._holders:
            self._holders.move(key, master)
        for database, (expire_ms, payload) in state.values.items():
            may_be_hidden = state.is_replica and payload is None  # it hides an expired key that its master may renew
            self._deadlines.restored(database, key, 1 if may_be_hidden else expire_ms, payload)

    def _read(self, keys: list[bytes]) -> dict[bytes, tuple[_Master, KeyState]]:
        """Reads each key from the master that has it now."""
        found: dict[bytes, tuple[_Master, KeyState]] = {}
        routes = {key: (self._holders.holder(key) if self._holders else self._masters[0], False) for key in keys}
        for _ in range(_REDIRECTS_MAX):
            for master in self._masters:
                asked = [(key, asking) for key, (at, asking) in routes.items() if at is master and key not in found]
                address = master.replication.address
                states = read_keys(address, asked, sorted(self._databases)) if asked else []
                for (key, _), state in zip(asked, states, strict=True):
                    if isinstance(state, Redirect):
                        routes[key] = self._master_at(state.address), state.asking
                    elif state.replication_id == master.replication_id and master.replication.is_reading(
                        master.replication_id
                    ):
                        found[key] = master, state
                    else:  # the replication link finds out whether its history continues
                        raise ClientError(f"{address} has another replication ID")
            if len(found) == len(keys):
                return found
        raise ClientError("the masters of the source disagree about the owner of a slot")

    def _master_at(self, address: Address) -> _Master:
        for master in self._masters:
            if master.replication.address == address:
                return master
        raise unknown_master(address)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._imported_keys.close()
        if self._connection:
            self._connection.close()
