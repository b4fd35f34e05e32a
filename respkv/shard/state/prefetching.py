"""Predicts from their declarations what commands will read, as lookups for `respkv.keyspace.prefetch`.

A wrong prediction costs only time. What is not predicted, such as a script's undeclared keys, is fetched when the
command reads it. The lookups fill the read cache and the page cache, which keep the data until the command executes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial
from typing import Final

from respkv.commands.core.reads import ALL_ITEMS, ItemRanges, Members, NoValue, StringParts
from respkv.commands.core.table import COMMANDS, Spec
from respkv.keyspace.collections.bloom_filters import BloomValue
from respkv.keyspace.collections.read_ahead import range_lookups
from respkv.keyspace.collections.sorted_sets import SortedSetValue
from respkv.keyspace.collections.tree import Root
from respkv.keyspace.collections.values import Mapping
from respkv.keyspace.db import Db
from respkv.keyspace.prefetch import Lookup, Prefetch
from respkv.keyspace.system import prefix_of, timed_key
from respkv.keyspace.values import STRING
from respkv.shard.protocol.blocking import BLOCK_OP, PEEK_OP, Block
from respkv.shard.protocol.cross_shard import STEP_OP, VALIDATE_OP
from respkv.shard.protocol.operations import EVICT_OP, EXPIRE_OP, SWEEP_OP, TRANSACTIONS, keys_of
from respkv.shard.protocol.runs import AS_OP, BY_OP, LargePut, Ops, Run, database_of
from respkv.shard.protocol.transaction import WATCH_OP, transaction_of
from respkv.shard.state.local import LocalState
from respkv.shard.state.string_lookups import part_lookups
from respkv.storage.engine import Reader
from respkv.storage.fetching import Fetch

_DECODED_BYTES_MAX: Final = 128 << 10  # decoding more might block the event loop
_WRAPPED_AT: Final = {BY_OP: 2, AS_OP: 2, STEP_OP: 2, PEEK_OP: 1}
_KEYS_AT: Final = {EXPIRE_OP: 1, EVICT_OP: 1, SWEEP_OP: 1, VALIDATE_OP: 3}
_STRING_GROUPS: Final = ("string", "bitmap", "hyperloglog")
_UNTYPED_GROUPS: Final = ("generic", "scripting", "server")


class Prefetcher:
    """Prefetches for the replica in `state`."""

    def __init__(self, state: LocalState) -> None:
        self._state = state

    @property
    def _db(self) -> Db:
        """The keyspace that serves reads, which changes whenever an execution is suspended or ends."""
        assert self._state.reader is not None
        return self._state.reader.db

    def commands(self, commands: Iterable[list[bytes]]) -> Prefetch:
        """Starts to prefetch for commands and internal operations."""
        return self._start(self._of_commands(commands))

    def runs(self, runs: Iterable[Run]) -> Prefetch:
        """Starts to prefetch for executing and applying `runs`."""
        return self._start(lookup for run in runs for lookup in self._of_run(run))

    def _start(self, lookups: Iterable[Lookup]) -> Prefetch:
        assert self._state.reader is not None
        return Prefetch(self._state.reader.fetcher, lookups, self._state.reader.clock.now)

    def _of_run(self, run: Run) -> Iterable[Lookup]:
        if isinstance(run, Ops):
            return self._of_commands(run.commands)
        return write_lookups(self._db.wait_for_engine(), [run.key] if isinstance(run, LargePut) else run.keys)

    def _of_commands(self, commands: Iterable[list[bytes]]) -> Iterator[Lookup]:
        return (partial(self._command, args) for args in commands)

    def _command(self, args: list[bytes], prefix: bytes = b"") -> Iterable[Lookup] | Fetch | None:
        name, engine = args[0], self._db.wait_for_engine()
        if (spec := COMMANDS.get(name)) is not None:
            if not (keys := keys_of(args)):  # also if the arity is wrong
                return None
            if type(reads := spec.reads) is NoValue and not (reads.unless and reads.unless(args)):
                return write_lookups(engine, map(prefix.__add__, keys))
            if len(keys) == 1:
                return self._value(prefix + keys[0], spec, args)
            return (partial(self._value, prefix + key, spec, args) for key in keys)
        if name in _WRAPPED_AT:
            if not (wrapped := args[_WRAPPED_AT[name] :]):  # a `STEP_OP` need not have a command
                return None
            return self._command(wrapped, prefix_of(database_of(args[1])) if name == BY_OP else prefix)
        if name == BLOCK_OP:
            return self._command(Block.decode(args).command, prefix)
        if name in TRANSACTIONS:
            return self._of_commands(transaction_of(args).commands)
        if name in _KEYS_AT:
            return (partial(self._removal, key) for key in args[_KEYS_AT[name] :])
        return (partial(self._watch, key) for key in args[1:]) if name == WATCH_OP else None

    def _watch(self, key: bytes) -> None:
        self._db.fingerprint(key)

    def _removal(self, key: bytes) -> None:
        self._db.wait_for_engine().fetch_for_write(key)
        if (hash_key := timed_key(key)) is not None:
            self._db.pages.applied(hash_key)

    def _value(self, key: bytes, spec: Spec, args: list[bytes]) -> Iterable[Lookup] | Fetch | None:
        db = self._db
        engine = db.wait_for_engine()
        if spec.is_write:
            engine.fetch_for_write(key)
        if not db.pages.holds(key):
            if engine.cache.get_cached(key) is not None:
                return None
            if (fetch := engine.begin_fetch(key)) is not None:
                return fetch
            if not engine.is_short(key):
                if type(spec.reads) is StringParts:
                    return part_lookups(engine, key, spec.reads, args)
                engine.fetch(key)
                if engine.stored_bytes(key) > _DECODED_BYTES_MAX:
                    return None
            if spec.group in _STRING_GROUPS or (spec.group in _UNTYPED_GROUPS and engine.type_of(key) == STRING):
                engine.find(key)
                return None
        root, reads = db.pages.applied(key), spec.reads
        if not isinstance(root, Root):
            return None
        if type(reads) is Members:
            return (partial(self._member, key, spec, reads, args, at) for at in range(len(args))[reads.positions])
        tree = int(spec.group == "sorted-set" and reads is not ALL_ITEMS)
        if type(reads) is not ItemRanges or tree >= len(root.tops):  # the key may have the wrong type
            return None
        top = root.tops[tree]
        return [each for span in reads.ranges(args, len(root)) for each in range_lookups(engine, root, top, *span)]

    def _member(self, key: bytes, spec: Spec, reads: Members, args: list[bytes], at: int) -> list[Lookup] | None:
        value, member = self._db.any_collection(key, whole=False), args[at]
        if isinstance(value, BloomValue):
            return [partial(self._db.wait_for_engine().fetch, page) for page in value.uncached_for_items([member])]
        found = value.get(member) if isinstance(value, Mapping) else None
        if isinstance(value, SortedSetValue) and spec.is_write:  # it also changes the tree that is ordered by score
            if found is not None:
                value.position((found, member))
            if reads.new_score is not None:
                value.position((reads.new_score(args[at - 1], found or 0), member))
        return None


def write_lookups(engine: Reader, keys: Iterable[bytes]) -> Iterable[Lookup]:
    """The lookups for applying an entry that writes `keys`."""
    return (partial(engine.fetch_for_write, key) for key in keys) if engine.reads_when_writing else ()
