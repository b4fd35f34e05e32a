"""Applies the writes of the source's masters to the target, each exactly once.

Writes are replayed in batches. Where replaying a write might give another result than it had at the source, its keys
become *stale*:

- The target lost a node, so the outcome of a batch is unknown, and INCR or LPUSH cannot be repeated.
- A key or hash field may have expired at the target before the write arrived (`respkv.admin.transfer.deadlines`).
- The key has moved to another master, whose replication stream has no order relative to that of the first.
- The target rejected the write, or the write also names a key that is stale.

A stale key is copied again, in all databases, together with the replication offset at which it was read. Writes to it
up to that offset are skipped.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Final, NamedTuple, Self

from respkv.admin.client import Address, ClientError
from respkv.admin.transfer.deadlines import NEVER, Deadlines
from respkv.admin.transfer.files import Key, Library
from respkv.admin.transfer.pieces import restoring
from respkv.admin.transfer.protocol import interpreting
from respkv.admin.transfer.replication import START_AGAIN, Replication, Write
from respkv.admin.transfer.rewriting import is_replayable, keys_of, other_databases
from respkv.admin.transfer.source import KeyState, Redirect, is_transient, read_keys, unknown_master
from respkv.admin.transfer.target import OutcomeUnknown, Target
from respkv.cluster.slots import slot_of

_BATCH_WRITES: Final = 4000
_BATCH_BYTES: Final = 8 << 20
_COPY_KEYS: Final = 50
_CLOCK_SKEW_MS: Final = 500  # between the nodes of the target
_REDIRECTS_MAX: Final = 5
_RETRY_S: Final = 1.0
_FLUSHING: Final = (b"FLUSHALL", b"FLUSHDB")


class _Step(NamedTuple):
    """A write that is replayed. It is correct only if the target executes it before `safe_until_ms`."""

    write: Write
    keys: Sequence[bytes]
    safe_until_ms: int


@dataclass(eq=False)
class _Master:
    """`copied` has the keys that were copied ahead of this master's stream, with the offset of each copy."""

    replication: Replication
    copied: dict[bytes, int] = field(default_factory=dict)
    copied_until: int = -1


class _Holders:
    """Tells whose writes to a key are replayed, when the source has several masters.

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
        """Whether a write of `master` can be replayed. In a migrated slot, a deletion may mean that the key moved."""
        slot = slot_of(key)
        if self._slots.setdefault(slot, master) is not master:
            self._migrated_slots.add(slot)
        return slot not in self._migrated_slots or (not deletes and self.holder(key) is master)


class Following:
    """Follows one server, or all masters of a Redis Cluster. Raises ClientError when the import cannot continue."""

    def __init__(self, nodes: Sequence[Address], *, master_count: int) -> None:
        self.write_count = 0
        self.copy_count = 0  # keys that were copied again
        self.copy_error = ""  # why stale keys cannot be copied at the moment
        self.replays = True  # if False, all keys that are written are copied again
        self._nodes = nodes
        self._connection: Target[_Step | None] | None = None
        self._masters: list[_Master] = []
        self._holders = _Holders() if master_count > 1 else None
        self._deadlines = Deadlines()
        self._databases = {0}
        self._stale: dict[bytes, None] = {}
        self._libraries: dict[bytes, _Master] = {}  # the first master whose snapshot has each
        self._copy_at = 0.0

    @property
    def stale_count(self) -> int:
        return len(self._stale)

    @property
    def _target(self) -> Target[_Step | None]:
        """Connects on first use, as an idle connection might be closed while the snapshots are copied."""
        self._connection = self._connection or Target(self._nodes)
        return self._connection

    def add_master(self, replication: Replication) -> None:
        """Call before that master's snapshot is copied."""
        self._masters.append(_Master(replication))

    def admit(self, item: Key | Library) -> bool:
        """Records an item in the snapshot of the master that was added last; returns whether to restore it."""
        master = self._masters[-1]
        if isinstance(item, Library):
            return self._libraries.setdefault(item.payload, master) is master
        self._databases.add(item.position.database)
        if self._holders and not self._holders.accepts(master, item.name):
            self._mark_stale([item.name])
            return False
        self._deadlines.restored(item.position.database, item.name, item.expire_ms, item.payload)
        return True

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
        steps: list[_Step] = []
        start, now_ms = master.replication.consumed_offset, int(time.time() * 1000)
        for write in master.replication.writes():
            self.write_count += 1
            if write.end > master.copied_until:
                master.copied.clear()
            with interpreting(write.command):
                self._use_databases([write.database, *other_databases(write.command)])
                keys = keys_of(write.command)
                step = self._plan(master, write, keys, now_ms) if keys else None
            if not keys:
                self._execute(steps)
                self._execute_keyless(master, write)
                return
            if step:
                steps.append(step)
            if len(steps) >= _BATCH_WRITES or write.end - start >= _BATCH_BYTES:
                break
        self._execute(steps)

    def _use_databases(self, databases: list[int]) -> None:
        """A copy covers only the databases that were known when it was made."""
        if not self._databases.issuperset(databases):
            self._databases.update(databases)
            for master in self._masters:
                self._mark_stale(master.copied)

    def _plan(self, master: _Master, write: Write, keys: Sequence[bytes], now_ms: int) -> _Step | None:
        """The step that replays the write; None if copies of its keys include it or will."""
        database, command, end = write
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
            safe_until_ms = self._deadlines.safe_until(database, command, keys)
            if safe_until_ms > now_ms:
                self._deadlines.record(database, command, keys, now_ms)
                return _Step(write, keys, safe_until_ms)
        self._mark_stale(uncopied)
        return None

    def _execute(self, steps: list[_Step]) -> None:
        """Replays the steps. The keys of a rejected or late step become stale, as do those of steps that use them."""
        if not steps:
            return
        target = self._target
        try:
            for step in steps:
                target.add(step.write.database, step.write.command, step, may_fail=True)
            target.flush()
            now_ms = target.now_ms() if any(step.safe_until_ms < NEVER for step in steps) else 0
        except OutcomeUnknown:
            target.reconnect()
            self._mark_stale(key for step in steps for key in step.keys)
            return
        rejected = {step.write.end for step in target.take_rejected() if step}
        wrong: set[bytes] = set()
        for write, keys, safe_until_ms in steps:
            if safe_until_ms <= now_ms + _CLOCK_SKEW_MS or write.end in rejected or not wrong.isdisjoint(keys):
                wrong.update(keys)
        self._mark_stale(wrong)

    def _execute_keyless(self, master: _Master, write: Write) -> None:
        """Executes FLUSHALL, SWAPDB, FUNCTION and the like. No copy can repair these, so any error ends the import."""
        name = write.command[0]
        if name in _FLUSHING and self._holders:
            raise ClientError(f"one of several masters ran {name.decode()}; {START_AGAIN}")
        self._deadlines.record_keyless(write.database, write.command)
        if name != b"FUNCTION":
            self._mark_stale([key for key, offset in master.copied.items() if offset >= write.end])
        is_deletion = write.command[:2] == [b"FUNCTION", b"DELETE"]  # another master's may have come first
        while True:
            try:
                self._target.add(write.database, write.command, None, may_fail=is_deletion)
                self._target.flush()
                return
            except OutcomeUnknown:
                if name not in (*_FLUSHING, b"FUNCTION"):
                    shown = name.decode(errors="replace")
                    raise ClientError(f"it is unknown whether the target executed {shown}; {START_AGAIN}") from None
                self._target.reconnect()

    # --- copying stale keys ---

    def _copy(self, keys: list[bytes]) -> None:
        """Replaces the keys at the target by their current state. They stay stale if a server is unavailable."""
        try:
            states = self._read(keys)
        except ClientError as error:
            if not is_transient(error):
                raise
            self.copy_error, self._copy_at = str(error), time.monotonic() + _RETRY_S
            return
        self.copy_error = ""
        try:
            for key, (_, state) in states.items():
                for database, (expire_ms, payload) in state.values.items():
                    commands = restoring(key, expire_ms, payload, replaces=True) if payload else [("DEL", key)]
                    for command in commands:
                        self._target.add(database, command, None)
            self._target.flush()
        except OutcomeUnknown:
            self._target.reconnect()
            return
        for key, (master, state) in states.items():
            self._record_copy(key, master, state)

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
                    elif state.replication_id == master.replication.id:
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
        if self._connection:
            self._connection.close()
