"""The state machine of one shard: the leader runs commands, every replica appends what they wrote.

- `run`, on the leader: see `respkv.shard.state.executor`.
- `apply`, on every replica: appends the records of a committed entry, in the order of the log. What escapes it is fatal
  to the node.
- `read` and `answer`: serve a command from the applied state. Whether that is the newest is for the caller to know.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final, Literal

from respkv.cluster.timeofday import wall_ms
from respkv.commands.core.table import COMMANDS, Spec
from respkv.keyspace.collections.orphans import Orphans
from respkv.keyspace.db import Db
from respkv.keyspace.system import RECORDS_BUCKET, RESERVED, name_of, prefix_of
from respkv.keyspace.values import STRING
from respkv.raft.clock import Clock
from respkv.reply import Reply, RespError
from respkv.reply_limit import SCALARS, check_size, size_of
from respkv.scripting import Ended
from respkv.shard.protocol import operations
from respkv.shard.protocol.large_values import LONG_READ_BYTES, Slices
from respkv.shard.protocol.operations import is_access, keys_of
from respkv.shard.protocol.runs import command_of
from respkv.shard.protocol.transaction import Watched
from respkv.shard.state.clock import ShardTime
from respkv.shard.state.executor import Executor, Result
from respkv.shard.state.settings import LookupCounts, MachineSettings
from respkv.shard.state.wait_queues import Lines
from respkv.shard.state.watches import Watches
from respkv.storage.batch import CLEAR_FIELD, Columns
from respkv.storage.engine import Engine, LongRead
from respkv.storage.record import LongRecord

_NEVER: Final = float("inf")


class Machine:
    """Applies entries to a shard's keyspace, and reads from it. `clock_ms` is the time of day."""

    can_run, can_read = staticmethod(operations.can_run), staticmethod(operations.can_read)

    def __init__(
        self,
        engine: Engine,
        clock_ms: Callable[[], int] = wall_ms,
        settings: MachineSettings | None = None,
        lookups: LookupCounts | None = None,
        db: Db | None = None,
    ) -> None:
        self.settings = settings or MachineSettings()
        self.lookups = lookups or LookupCounts()
        self.engine = engine
        self.db = db or Db(engine)
        self.suspender = self.db.suspender
        self.suspender.now = Clock.now
        self.get_plain = engine.get_plain
        self.is_short = engine.is_short
        self.cache = engine.cache
        self.watches = Watches()
        self.lines = Lines(engine.applied)
        self._forget_names()
        self.db.awaited = self.lines.of_key
        self.time = ShardTime(engine, clock_ms)
        self._clock_ms = clock_ms
        self._read_at = _NEVER  # `now` of the last `answer`
        self._executor = executor = Executor(self.db, self.lines, self.watches, self.settings, self.lookups)
        self._context, self.scripts = executor.context, executor.scripts
        self.run, self.count_lookups = executor.run, executor.count_lookups
        self.discard_run = executor.discard_run

    def successor(self, engine: Engine) -> Machine:
        """Returns the machine for the storage engine that replaces this one's after a snapshot or a repair."""
        machine = type(self)(engine, self._clock_ms, self.settings, self.lookups)
        machine.time = self.time.for_engine(engine)
        return machine

    def reader(self) -> Machine:
        """Returns a second machine on the same state, which serves reads while a run of this one is suspended."""
        reader = type(self)(self.engine, self._clock_ms, self.settings, self.lookups, self.db.reader())
        reader.time, reader.lines, reader.orphans = self.time, self.lines, self.orphans
        reader.watches = reader._executor.watches = self.watches
        return reader

    @property
    def applied(self) -> int:
        return self.engine.applied

    def stamp_ms(self) -> int:
        """The time that the leader gives to the next entry."""
        return self.time.now_ms()

    def tick(self) -> None:
        """To be called every few tens of milliseconds."""
        self.time.look()
        self.db.ahead_ms = self.time.ahead_ms()

    # -- on every replica

    def apply(self, index: int, term: int, now_ms: int, columns: Columns, result: Result | None = None) -> None:
        """Appends what entry `index` holds, as of `now_ms` or of the latest time that there was.

        `result`: this node has run its commands, as the leader of `term`.
        """
        now_ms = max(self.engine.clock_ms, now_ms)
        self._announce(now_ms, columns, result)
        self.db.append(index, term, now_ms, columns, None if result is None else result.changes)
        self._applied(term, columns, result)

    def apply_in_slices(
        self,
        index: int,
        term: int,
        now_ms: int,
        columns: Columns,
        body: Iterable[bytes | memoryview | LongRecord],
        result: Result | None = None,
    ) -> Slices:
        """The same for records in `body`: yields what is to be run, in any thread, before it is resumed."""
        now_ms = max(self.engine.clock_ms, now_ms)
        self._announce(now_ms, columns, result)
        yield from self.engine.append_in_slices(index, term, now_ms, columns, body)
        self.db.applied(columns, None if result is None else result.changes)
        self._applied(term, columns, result)

    def apply_nothing(self, index: int, term: int) -> None:
        """Applies a leader's first entry, which is empty."""
        self.db.forget_run()
        self.engine.append(index, term, self.engine.clock_ms, Columns([], [], [], b""))

    def let_go(self) -> None:
        """This node does not lead any more, or in another term: what it knew as the leader is void."""
        self.watches.clear()
        self.lines.clear()
        self.scripts.let_go()
        self._forget_names()
        self.db.forget_run()

    def _forget_names(self) -> None:
        """Others may have made large collections."""
        new_names = self.db.pages.new_names = set()
        self.orphans = Orphans(self.engine, new_names)

    def _announce(self, now_ms: int, columns: Columns, result: Result | None) -> None:
        """Tells the observer what is about to be applied."""
        observer = self.db.observer
        if observer is None:
            return
        self.db.now_ms = now_ms
        if result is not None and result.observed is not None:
            observer.give(result.observed)
        elif columns.fields or result is not None:  # commands ran elsewhere, or before the observer was set
            observer.applying(columns.keys, flushed=bool(columns.fields) and columns.fields[0] == CLEAR_FIELD)
        else:
            observer.putting(self.db, columns.keys)

    def _applied(self, term: int, columns: Columns, result: Result | None) -> None:
        self._read_at = _NEVER
        if result is not None:
            self.lines.applied()
            self.lookups.hits += result.hits
            self.lookups.misses += result.misses
        if self.watches.stamps or (result is not None and result.changes.stamps):
            self.watches.applied(columns.keys, None if result is None else result.changes)
        if columns.fields and RECORDS_BUCKET in columns.buckets:
            if result is None:
                self.scripts.let_go()  # another leader has changed some
            for bucket, key in zip(columns.buckets, columns.keys, strict=True):
                if bucket == RECORDS_BUCKET and not key.startswith(RESERVED):
                    self.settings.on_system(name_of(key), self.db.system_record(name_of(key)))
        if self.db.observer is not None:
            self.db.observer.committed(term)

    # -- reading

    def read(self, args: list[bytes], *, stale: bool = False) -> Reply:
        """The reply of a read-only command.

        Raises:
            InDoubt: an entry has to answer it. If the reply may be `stale`, an expired key is no reason for that.
        """
        db = self.db
        db.now_ms = self.time.now_ms()
        if not stale and self.engine.expiring_count:
            self.require_certainty(keys_of(args))
        observer = self.db.observer
        self.suspender.begin_read()
        try:
            reply = self._executor.run_bounded(args)
        except Ended as ended:
            reply = ended.reply
        finally:
            self.suspender.end_read()
        if db.usage is not None and type(reply) is not RespError:
            db.usage.note_all(keys_of(args, accessed=True))
        if observer is not None and observer.events:
            misses, observer.events = observer.events, []
            observer.missed(misses)
        return reply

    def answer(self, spec: Spec, args: list[bytes], keys: Sequence[bytes], now: float) -> Reply:
        """`read` for a command whose `spec` and `keys` are known, while nobody wants events of misses. Those with the
        same `now` (`Clock`) are answered as of the same time.

        Raises:
            InDoubt: as `read`.
            RespError: the command is refused.
        """
        db = self.db
        self._read_as_of(now)
        if self.engine.any_expiring(keys):
            self.require_certainty(keys)
        assert spec.fn is not None
        self.suspender.begin_read()
        try:
            reply: Reply = spec.fn(db, args, self._context)
        finally:
            self.suspender.end_read()
        if type(reply) not in SCALARS and type(reply) is not bytes:
            check_size(size_of(reply))
        if spec.name == "mget":
            self.count_lookups(reply)
        else:
            self._count(keys, reply)
        if db.usage is not None and is_access(spec):
            db.usage.note_all(keys)
        return reply

    def live_value(self, held: tuple[int, bytes], now: float) -> bytes | Literal[False]:
        """The value of a string that expires (`respkv.storage.cache`); False if it may have done so. `now` is as for
        `answer`."""
        self._read_as_of(now)
        return held[1] if held[0] > self.db.now_ms else False

    def update_read_time(self) -> None:
        """Sets the time for code that reads `db` directly. Inside a run (INFO in a script) the run's time stays."""
        if self.db.batch is None:
            self.db.now_ms = self.time.now_ms()

    def _read_as_of(self, now: float) -> None:
        if now != self._read_at:
            self._read_at = now
            self.db.now_ms = self.time.now_ms()

    def _count(self, keys: Sequence[bytes], reply: Reply) -> None:
        """Counts hits and misses of another read. Often the reply shows that all keys are there."""
        if (type(reply) is int and reply >= len(keys)) or (type(reply) is bytes and reply):
            self.lookups.hits += len(keys)
            return
        found = sum(map(self.db.exists, keys))
        self.lookups.hits += found
        self.lookups.misses += len(keys) - found

    def require_certainty(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            self.db.require_certainty(key)

    def is_as_watched(self, watched: Watched, *, vouch: bool) -> bool:
        """Whether a key is what it was when it was watched. `vouch`: and has not been written since, as the leader
        knows."""
        self.db.now_ms = self.time.now_ms()
        if vouch and not self.watches.vouches(watched):
            return False
        return self.db.fingerprint(watched.key) == watched.fingerprint

    def long_value(self, args: list[bytes]) -> LongRead | None:
        """The value for a GET, to be read piece by piece; None if it is not that long, or for another command."""
        database, args = command_of(args)
        if len(args) != 2 or COMMANDS.get(args[0]) is not COMMANDS[b"GET"]:
            return None
        key = prefix_of(database) + args[1]
        found = self.engine.read_long(key, self.engine.bucket_of(key), LONG_READ_BYTES)
        if found is None:
            return None
        if found.type != STRING or 0 < found.expire_ms <= self.time.now_ms():
            found.close()
            return None
        self.lookups.hits += 1
        return found

    def due(self, limit: int) -> list[bytes]:
        """Keys whose expiry has passed, for the leader to propose their removal."""
        return self.db.deadlines.due(self.time.now_ms(), limit)
