"""Finds the clients, users and keys that cause most of a node's load, for `INFO busiest`.

The *load* of each has two parts: its number of commands, which is estimated from random samples, and the measured time
of those commands that took at least `COSTLY_S`. A command counts on its client's node, wherever it is executed. A
script's keys count through its calls, on the node that executes it, because it need not declare them.
"""

from __future__ import annotations

import os
import random
from bisect import bisect_right
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass
from functools import cache
from itertools import accumulate, compress, count, product
from operator import itemgetter
from typing import Final, Generic, NamedTuple, TypeVar
from urllib.parse import quote
from zlib import crc32

from respkv.acl.user import User
from respkv.admin.client_name import CLIENT_NAME
from respkv.commands.core.table import Spec, all_specs, resolve, spec_keys
from respkv.constants.costs import CHEAP_S
from respkv.replies.reply import RespError
from respkv.reporting.ranking import ranked
from respkv.server.auth.renaming import Renamed, original
from respkv.server.clients.connection import Connection
from respkv.server.metrics.stats import Stats
from respkv.server.session.session import Session
from respkv.system.clock import Clock
from respkv.text.printable import WORD_BYTES_MAX

PERIOD_S: Final = 5.0
"""A report covers the current period and the previous one."""
ROWS_MAX: Final = 1000  # of each table and period
ROWS_SHOWN: Final = 20
SAMPLES_PER_TICK: Final = 20
STRIDE_MIN: Final = 16
KEYS_PER_COMMAND_MAX: Final = 8
LONG_SCRIPT_S: Final = 0.1
"""From this running time on, a script counts for its client while it runs."""
# A row is shown once it reaches either limit. Otherwise chance would make some of a million equal keys look busy.
_SAMPLES_MIN: Final = 3
_SLOW_SHARE_MIN: Final = 0.001
_MONITORING: Final = CLIENT_NAME.encode()
_NAME: Final = itemgetter(0)
_SELECT: Final = frozenset(map(bytes, product(*zip(b"SELECT", b"select", strict=True))))

Key = tuple[int, bytes]
"""A database, and the `shortened` name of a key in it."""
_Row = TypeVar("_Row", bound=Hashable)


def shortened(name: bytes) -> bytes:
    """Cuts a long name. The checksum keeps it apart from others with the same beginning."""
    return name if len(name) <= WORD_BYTES_MAX else b"%b... (%08x)" % (name[:WORD_BYTES_MAX], crc32(name))


def keys_of(spec: Spec, args: Sequence[bytes]) -> Sequence[bytes]:
    """Returns the keys for which a command counts."""
    return () if spec.routing.uses_scripts else spec_keys(spec, args)


class _Sampler:
    """Chooses each of a series of numbered commands with the probability `1 / stride`. `due` is the next chosen one.

    The stride follows the number of commands in the last tick, and grows in a burst. That bounds the samples per tick.
    """

    def __init__(self) -> None:
        self.due = 0
        self._stride = STRIDE_MIN
        self._count_at_tick = 0
        self._random = random.Random(0)
        self.tick(0)

    def tick(self, commands: int) -> None:
        self._stride = STRIDE_MIN
        self._choose_after(commands)
        self._count_at_tick = commands

    def take(self) -> int:
        """Moves on to the next sample. Returns the number of commands that the one that was due stands for."""
        weight = self._stride
        self._choose_after(self.due)
        return weight

    def _choose_after(self, commands: int) -> None:
        self._stride = max(self._stride, (commands - self._count_at_tick) // SAMPLES_PER_TICK)
        self.due = commands + 1 + int(self._random.expovariate(1 / (self._stride - 0.5)))


@dataclass(slots=True)
class _Load:
    commands: float = 0.0
    samples: int = 0
    slow_s: float = 0.0

    @property
    def cost_s(self) -> float:
        return self.commands * CHEAP_S + self.slow_s


class _LongScript(NamedTuple):
    """A client's script that was last reported to be running at the time `reported_at`."""

    shard: int
    counted_s: float
    reported_at: float


class _Table(Generic[_Row]):
    """The load by row. Beyond `ROWS_MAX` rows in a period, it forgets the half with the least load."""

    def __init__(self) -> None:
        self._current: dict[_Row, _Load] = {}
        self._previous: dict[_Row, _Load] = {}

    def add(self, row: _Row, commands: float, slow_s: float) -> None:
        if (load := self._current.get(row)) is None:
            if len(self._current) >= ROWS_MAX:
                self._current = dict(_largest(ROWS_MAX // 2, self._current.items()))
            load = self._current[row] = _Load()
        load.commands += commands
        load.samples += commands > 0
        load.slow_s += slow_s

    def end_period(self) -> None:
        self._previous, self._current = self._current, {}

    def busiest(self, window_s: float) -> list[tuple[_Row, str]]:
        """Returns the busiest rows, each with its rates as INFO shows them."""
        found, no_load = [], _Load()
        for row in self._previous | self._current:
            old, new = self._previous.get(row, no_load), self._current.get(row, no_load)
            if old.samples + new.samples >= _SAMPLES_MIN or old.slow_s + new.slow_s >= _SLOW_SHARE_MIN * window_s:
                found.append((row, _Load(old.commands + new.commands, 0, old.slow_s + new.slow_s)))
        return [
            (row, f"commands_per_s={load.commands / window_s:.1f},slow_ms_per_s={load.slow_s * 1000 / window_s:.1f}")
            for row, load in _largest(ROWS_SHOWN, found)
        ]


def _largest(limit: int, rows: Iterable[tuple[_Row, _Load]]) -> list[tuple[_Row, _Load]]:
    return ranked(rows, lambda item: item[1].cost_s, lambda item: item[1].commands)[:limit]


@cache
def _value_reads() -> list[Spec]:
    """Returns the read-only commands that return data of one key, their first argument."""
    reads = (spec for spec in all_specs() if spec.is_readonly and spec.first == spec.last == 1 and spec.keys_of is None)
    return [spec for spec in reads if "access" in spec.key_specs[0].access]


def _may_read(user: User, database: int, key: bytes) -> bool:
    if len(key) > WORD_BYTES_MAX:  # a pattern cannot be matched against a shortened name
        return any(user.reads_every_key(spec, [b"", key], database) for spec in _value_reads())
    return any(user.check(spec, [b"", key], database) is None for spec in _value_reads())


def may_list_clients(reader: User | None) -> bool:
    """Whether INFO may name the clients of other users to `reader`, which is None for a script."""
    args = [b"CLIENT", b"LIST"]
    return reader is not None and reader.check(resolve(args), args, 0) is None


def _database_at(session: Session, commands: list[list[bytes]], index: int, selects: list[int]) -> int | None:
    """Returns the database of one of a request's `commands`, or None if a later SELECT has made it unknown."""
    if not selects:
        return session.database
    earlier = [commands[position][-1] for position in selects if position < index]
    return int(earlier[-1]) if earlier and earlier[-1].isdigit() and len(earlier[-1]) <= 2 else None


class Busiest:
    """The load of one node. Call `sample` once `Stats.commands` reaches `due`.

    Attributes:
        renamed: the result of `rename-command`.
    """

    def __init__(self, stats: Stats, clock: Clock) -> None:
        self.renamed: Renamed = {}
        self._stats = stats
        self._now = clock.now
        self._random = random.Random(1)
        self._requests, self._calls = _Sampler(), _Sampler()
        self.due = self._requests.due
        self._call_count = 0
        self._clients = _Table[tuple[bytes, bytes, str]]()  # by name, user and host, which outlast a connection
        self._users = _Table[bytes]()
        self._keys = _Table[Key]()
        self._long_scripts: dict[Session, _LongScript] = {}
        self._window_began_at = self._period_began_at = clock.now()

    def tick(self) -> None:
        """Call it about ten times per second."""
        self._requests.tick(self._stats.commands)
        self._calls.tick(self._call_count)
        self.due = self._requests.due
        if (now := self._now()) >= self._period_began_at + PERIOD_S:
            self._window_began_at, self._period_began_at = self._period_began_at, now
            for table in (self._clients, self._users, self._keys):
                table.end_period()
            # No report tells of the end of a script whose leader has failed.
            scripts = self._long_scripts.items()
            self._long_scripts = {session: each for session, each in scripts if each.reported_at >= now - PERIOD_S}

    def sample(
        self,
        single: Sequence[tuple[Connection, object, list[bytes]]],
        others: Sequence[tuple[Connection, list[list[bytes]], int]],
    ) -> None:
        """Takes the samples that are due from the requests that were just submitted, as for `RequestLatency.sample`."""
        ends = list(accumulate((len(commands) for _, commands, _ in others), initial=len(single)))
        selects: dict[int, list[int]] = {}  # by request
        weights: list[int] = []
        while self._requests.due <= self._stats.commands and len(weights) < ends[-1]:
            weights.append(self._requests.take())
        for weight, index in zip(weights, self._random.sample(range(ends[-1]), len(weights)), strict=True):
            if index < len(single):
                connection, _, args = single[index]
                self._count(connection.session, args, connection.session.database, weight)
                continue
            request = bisect_right(ends, index) - 1
            (connection, commands, _), index = others[request], index - ends[request]
            if request not in selects:
                selects[request] = list(compress(count(), map(_SELECT.__contains__, map(_NAME, commands))))
            database = _database_at(connection.session, commands, index, selects[request])
            self._count(connection.session, commands[index], database, weight)
        self.due = self._requests.due

    def _count(self, session: Session, args: list[bytes], database: int | None, weight: int) -> None:
        self._add_client(session, weight, 0.0)
        if database is None or not session.authenticated:
            return
        try:
            args = original(self.renamed, args)
            self._count_keys(resolve(args), args, database, weight)
        except RespError:  # the command is invalid
            return

    def _count_keys(self, spec: Spec, args: Sequence[bytes], database: int, weight: float) -> None:
        keys = keys_of(spec, args)
        if len(keys) > KEYS_PER_COMMAND_MAX:
            weight *= len(keys) / KEYS_PER_COMMAND_MAX
            keys = self._random.sample(keys, KEYS_PER_COMMAND_MAX)
        for key in keys:
            self._keys.add((database, shortened(key)), weight, 0.0)

    def _add_client(self, session: Session, commands: int, slow_s: float) -> None:
        if session.name != _MONITORING:
            user, host = shortened(session.user.name), session.address.rpartition(":")[0]
            self._clients.add((shortened(session.name), user, host), commands, slow_s)
            self._users.add(user, commands, slow_s)

    def called(self, spec: Spec, args: Sequence[bytes], database: int) -> None:
        """Counts a script's call."""
        self._call_count += 1
        if self._call_count >= self._calls.due:
            self._count_keys(spec, args, database, self._calls.take())

    def add_time(self, session: Session | None, keys: Sequence[Key], seconds: float) -> None:
        """Records the time of a slow command, which its `keys` share. `session` is None if the client is unknown."""
        if session is not None:
            self._add_client(session, 0, self._uncounted(session, seconds) if seconds >= LONG_SCRIPT_S else seconds)
        for key in keys:
            self._keys.add(key, 0, seconds / len(keys))

    def script_runs(self, session: Session, shard: int, seconds: float) -> None:
        """Records that a client's script has been running on `shard` for `seconds`."""
        self._add_client(session, 0, self._uncounted(session, seconds))
        self._long_scripts[session] = _LongScript(shard, seconds, self._now())

    def _uncounted(self, session: Session, seconds: float) -> float:
        """Forgets the client's long script, and returns the part of `seconds` that has not been counted for it."""
        script = self._long_scripts.pop(session, None)
        return seconds if script is None else max(0.0, seconds - script.counted_s)

    def info_fields(self, reader: User | None) -> dict[str, object]:
        """Returns the INFO section, with only the keys, clients and users that `reader` may see."""
        window_s = max(1.0, self._now() - self._window_began_at)
        keys = self._keys.busiest(window_s)
        shown = [(key, rates) for key, rates in keys if reader is not None and _may_read(reader, *key)]
        fields: dict[str, object] = {"busiest_window_ms": round(window_s * 1000), "hidden_keys": len(keys) - len(shown)}
        clients, users = self._clients.busiest(window_s), self._users.busiest(window_s)
        client_count, scripts = len(clients), list(self._long_scripts.items())
        if not may_list_clients(reader):
            own = None if reader is None else shortened(reader.name)
            clients = [(client, rates) for client, rates in clients if client[1] == own]
            users = [(user, rates) for user, rates in users if user == own]
            scripts = [(session, each) for session, each in scripts if shortened(session.user.name) == own]
        fields["hidden_clients"] = client_count - len(clients)
        for rank, ((name, user, host), rates) in enumerate(clients):
            fields[f"busy_client{rank}"] = f"name={_quoted(name)},user={_quoted(user)},host={_quoted(host)},{rates}"
        for rank, (user, rates) in enumerate(users):
            fields[f"busy_user{rank}"] = f"user={_quoted(user)},{rates}"
        for rank, ((database, key), rates) in enumerate(shown):
            fields[f"busy_key{rank}"] = f"db={database},key={_quoted(key)},{rates}"
        for session, script in scripts:
            names = f"name={_quoted(shortened(session.name))},user={_quoted(shortened(session.user.name))}"
            fields[f"script_client{script.shard}"] = f"{names},addr={_quoted(session.address)}"
        return fields


def _quoted(name: bytes | str) -> str:
    return quote(os.fsencode(name), safe="@:/[]{}")
