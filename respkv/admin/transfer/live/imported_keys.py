"""Tells the imported keys from the target's own.

Other clients may write to the target at any time, so even a database that was empty at the start may have keys of its
own. The target is therefore asked about each name before the import first uses it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Any, Final

from respkv.admin.transfer.key_names import KeyNames
from respkv.admin.transfer.live.batches import PlannedWrite
from respkv.admin.transfer.pipeline import checked
from respkv.admin.transfer.rewriting import other_databases
from respkv.admin.transfer.source import RESOLVE_CONFLICT, CannotContinue
from respkv.admin.transfer.target.connection import Target
from respkv.keyspace.system import DATABASES_MAX
from respkv.text.printable import printable

_BATCH_KEYS: Final = 500
_DELETING: Final = (b"DEL", b"UNLINK")


class ImportedKeys:
    """The names of the imported keys, by database. Every method may raise ClientError and FileError.

    A name is added before its key is written, because the outcome of that write may remain unknown. The methods that
    take a `target` are idempotent, and may raise `TargetUnavailable`.
    """

    def __init__(self, *, replaces: bool) -> None:
        self._replaces = replaces
        self._names: defaultdict[int, KeyNames] = defaultdict(KeyNames)
        self._has_all = False  # a script may have written any key, so all count as imported

    def add(self, database: int, name: bytes) -> None:
        self._names[database].add(name)

    def remove(self, database: int, names: Iterable[bytes]) -> None:
        self._names[database].remove(names)

    def has(self, database: int, name: bytes) -> bool:
        return self._has_all or not self._names[database].missing([name])

    def claim_writes(self, target: Target[Any], writes: Sequence[PlannedWrite]) -> set[int]:
        """Adds the keys of `writes`, and returns the offsets of the writes that may name a key of the target's own."""
        used: defaultdict[int, list[bytes]] = defaultdict(list)
        for write, keys, _ in writes:
            used[write.database] += keys
            for database in other_databases(write.command):
                used[database].append(keys[-1])
        own = {database: found for database, names in used.items() if (found := self._claim(target, database, names))}
        return {
            write.end
            for write, keys, _ in (writes if own else ())
            for database in (write.database, *other_databases(write.command))
            if any(key in own.get(database, ()) for key in keys)
        }

    def claim_copies(self, target: Target[Any], database: int, names: Sequence[bytes]) -> None:
        """Adds keys that are about to be overwritten. Raises CannotContinue if that is not allowed."""
        if self._replaces:
            for name in names:
                self.add(database, name)
            return
        for name, reply in self._claim(target, database, names).items():
            checked(reply)
            problem = f"the source wrote the key {_describe(database, name)}, which the target has as its own"
            raise CannotContinue(problem, remedy=RESOLVE_CONFLICT)

    def _claim(self, target: Target[Any], database: int, names: Iterable[bytes]) -> dict[bytes, Any]:
        """Adds the `names` that are free at the target. Returns the others, with their EXISTS reply: 1 or an error."""
        known, own = self._names[database], {}
        new = [] if self._has_all else list(known.missing(names))
        if new and target.call(database, ("EXISTS", *new), None) != 0:  # the port for cluster clients refuses it
            replies = target.call_all(database, [("EXISTS", name) for name in new], None)
            own = {name: reply for name, reply in zip(new, replies, strict=True) if reply != 0}
        for name in new:
            if name not in own:
                known.add(name)
        return own

    def forget_deleted(self, writes: Sequence[PlannedWrite], stale: set[bytes]) -> None:
        """Removes the keys that the executed `writes` have left deleted, so that other clients may use their names."""
        deleted: defaultdict[int, set[bytes]] = defaultdict(set)
        for write, keys, _ in writes:
            if write.command[0] in _DELETING:
                deleted[write.database].update(keys)
            elif deleted:
                for database in (write.database, *other_databases(write.command)):
                    deleted[database].difference_update(keys)
        for database, names in deleted.items():
            self.remove(database, names - stale)

    def flush(self, target: Target[Any], only_database: int | None) -> None:
        """Deletes the imported keys of one database, or of all. Raises CannotContinue if they are unknown."""
        if self._has_all:
            raise CannotContinue("the source flushed after a script, whose keys cannot be told from the target's own")
        size = _BATCH_KEYS if target.has_transactions() else 1  # only then may the keys of a command span slots
        for database in range(DATABASES_MAX) if only_database is None else [only_database]:
            if database in self._names:
                for names in self._names[database].batches(size):
                    target.add(database, ("UNLINK", *names), None)
                target.flush()
                self._names.pop(database).close()

    def check_swap(self, target: Target[Any], databases: Sequence[int]) -> None:
        """Raises CannotContinue if a SWAPDB would move a key of the target's own."""
        self._require_all(target, databases, "ran SWAPDB, which would move")

    def swap(self, first: int, second: int) -> None:
        self._names[first], self._names[second] = self._names[second], self._names[first]

    def check_script(self, target: Target[Any]) -> None:
        """Raises CannotContinue if the target has keys of its own, because a script may write undeclared keys."""
        self._require_all(target, range(DATABASES_MAX), "replicated a script instead of its writes, which could change")
        self._has_all = True

    def _require_all(self, target: Target[Any], databases: Iterable[int], event: str) -> None:
        for database in () if self._has_all else databases:
            for names in target.keys_in(database) if target.try_select(database) else ():
                if own := self._names[database].missing(names):
                    raise CannotContinue(f"the source {event} the target's own key {_describe(database, min(own))}")

    def close(self) -> None:
        for names in self._names.values():
            names.close()


def _describe(database: int, name: bytes) -> str:
    return f"'{printable(name[:60])}' of database {database}"
