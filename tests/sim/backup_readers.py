"""Checks the readers of a growing log against restores: the change feed, and the mirror of an archive follower."""

from __future__ import annotations

import random
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path

from respkv.admin.backup.catalog import Catalog
from respkv.admin.backup.feed import Event, Feed, FeedCursor
from respkv.admin.backup.listing import Listing
from respkv.admin.backup.moments import Moments
from respkv.admin.backup.objects import Archive, Block, LogHeader
from respkv.admin.backup.points import point_at
from respkv.admin.backup.replay import Replay
from respkv.admin.backup.restoring import RestoreScope
from respkv.admin.backup.tail import Tail
from respkv.admin.standby.mirror import Mirror, Update
from respkv.admin.standby.writes import update_writes
from tests.sim import disk
from tests.sim.archiver import State, merge, period_of, restore
from tests.support.memory_destination import MemoryDestination

RESUMPTIONS = 12
_WRITTEN_ONCE = "write:"
"""Clients write each key with this prefix once, so any other write of it is that of a migration."""

Line = tuple[FeedCursor, Event]


class Readers:
    """Each reader gets a copy of `destination` that grows and is merged. `states` has restores by their times."""

    def __init__(self, destination: MemoryDestination, states: dict[int, State], rng: random.Random) -> None:
        self._objects = destination.objects
        self._archive = Archive(destination)
        self._period = period_of(self._archive)
        self._states = dict(states)
        self._rng = rng

    def check(self) -> None:
        period, rng = self._period, self._rng
        lines = self.lines(period.from_us)
        assert all(a[:4] < b[:4] for (a, _), (b, _) in pairwise(lines)), "the cursors do not increase"
        for cursor, _ in rng.sample(lines, min(2, len(lines))):
            self._states |= {at: restore(self._archive, period, at) for at in (cursor.time_us, cursor.time_us + 1)}
        times = sorted(self._states)
        for first, last in pairwise(times):
            events = [event for cursor, event in lines if first <= cursor.time_us < last]
            _check_events(self._states[first], self._states[last], events)
        since_us = rng.choice(times)
        assert _comparable(self.lines(since_us)) == _comparable([each for each in lines if each[0].time_us >= since_us])
        with_origin = [at for at, (cursor, _) in enumerate(lines) if cursor.origin_us < cursor.time_us]
        for choices in (range(len(lines)), with_origin):
            for at in rng.sample(choices, min(RESUMPTIONS // 2, len(choices))):
                cursor = FeedCursor.parse(str(lines[at][0]))
                assert _comparable(self.lines(cursor.time_us, cursor)) == _comparable(lines[at + 1 :]), cursor
        for first in (0, rng.randrange(len(times))):
            self._check_mirror(times[first:])

    def _begin(self, time_us: int) -> Catalog:
        """Copies the base copies, and the log up to `time_us`."""
        period = self._period
        logs, last = period.log_objects, period.logs_for(period.base_for(time_us), time_us)[-1]
        self._unstored = [log.name for log in logs[logs.index(last) + 1 :]]
        self._copy = MemoryDestination(
            {name: self._objects[name] for name in self._objects if name not in self._unstored}
        )
        self._maybe_merge()
        return Catalog(Archive(self._copy))

    def _maybe_merge(self) -> None:
        if self._rng.random() < 0.3:
            logs = Listing.of(Archive(self._copy)).logs
            merge(Archive(self._copy), logs[-self._rng.randint(1, 12) :])

    def _follow(self, tail: Tail) -> Iterator[tuple[LogHeader, list[Block]]]:
        while self._unstored or tail.has_more():
            for name in self._unstored[: self._rng.randrange(5)]:
                self._copy.create(name, self._objects[self._unstored.pop(0)])
            self._maybe_merge()
            yield from filter(None, (tail.read() for _ in range(self._rng.randrange(4))))

    def lines(self, time_us: int, after: FeedCursor | None = None) -> list[Line]:
        catalog = self._begin(time_us)
        feed = Feed(catalog, point_at(catalog, time_us, 1), after, RestoreScope(), print, is_timeline_chosen=False)
        return [line for found in self._follow(feed.tail) for line in feed.events(*found)]

    def _check_mirror(self, times: list[int]) -> None:
        """Starts a mirror at the first of `times`, and ends an update at each of them."""
        catalog, model, ends = self._begin(times[0]), dict(self._states[times[0]]), times[:0:-1]
        with tempfile.TemporaryDirectory(dir=disk.directory().parent) as directory, ExitStack() as cleanup:
            replay = Replay(catalog.archive, *point_at(catalog, times[0], 1), Path(directory))
            replay.fetch()
            mirror, moments = Mirror(replay, RestoreScope(), cleanup), Moments(replay.states)

            def reach(time_us: int) -> None:
                while ends and ends[-1] <= time_us:
                    _end_update(mirror, model)
                    assert model == self._states[ends.pop()], "the standby differs from a restore"

            for header, blocks in self._follow(Tail(catalog, 1, times[0], is_timeline_chosen=False)):
                for moment in moments.add(header, blocks):
                    reach(moment.time_us)
                    if mirror.update.ends_before(moment):
                        _end_update(mirror, model)
                    mirror.apply(moment)
                reach(header.until_us)
        assert not ends


def _comparable(lines: list[Line]) -> list[object]:
    """Leaves out what may depend on merges: the origin, and whether the flush of an only shard names that."""
    return [(cursor[:4], event[:3], event.shard or None) for cursor, event in lines]


def _check_events(before: State, after: State, events: list[Event]) -> None:
    model = dict(before)
    for kind, database, name, _ in events:
        if kind == "flushed":
            model = {key: value for key, value in model.items() if database not in (None, key[0])}
        else:
            key = database, name.decode()
            assert kind == "written", f"no client has deleted {key}"
            assert not (key[1].startswith(_WRITTEN_ONCE) and key in model), f"{key} has only migrated"
            model[key] = after.get(key)
    assert model == after, "the feed does not explain the difference between two restores"


def _end_update(mirror: Mirror, model: State) -> None:
    for database, (command, *args), *_ in update_writes(mirror, ()):
        if command == "FLUSHDB":
            for key in [key for key in model if key[0] == database]:
                del model[key]
        else:
            assert command in ("MSET", "SET"), f"no client has caused {command} {args}"
            for name, value in zip(args[::2], args[1::2], strict=True):
                key = database, name.decode()
                assert not (key[1].startswith(_WRITTEN_ONCE) and key in model), f"{key} has only migrated"
                model[key] = value
    mirror.update = Update()
