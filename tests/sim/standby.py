"""Records the archive of one simulated cluster, and follows it into another. The two never run at the same time."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import Any

import hiredis
import pytest

from respkv.acl.standby import POSITION_KEY
from respkv.admin.backup.catalog import Catalog
from respkv.admin.backup.objects import Archive
from respkv.admin.backup.restoring import RestoreScope
from respkv.admin.backup.tail import POLL_S
from respkv.admin.overview import NodeStatus
from respkv.admin.standby.follower import ArchiveFollower
from respkv.admin.standby.nodes import StandbyNodes
from respkv.admin.standby.position import StandbyPosition
from respkv.admin.transfer.pipeline import Pipeline
from respkv.keyspace import rdb
from respkv.system.clock import Clock
from tests.sim.archiver import SimArchiver, State, period_of, restore
from tests.sim.checks.invariants import UNIX_S
from tests.sim.cluster import Sim
from tests.support.memory_destination import MemoryDestination

Step = Sequence[str] | Callable[[Sim], object]
EXEC = hiredis.pack_command(("EXEC",))


@pytest.fixture
def writable_standby(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets a test change the standby, as a loss of data would, or a client of Redis."""
    monkeypatch.setattr(StandbyNodes, "read_only_scope_of", lambda *_: None)
    monkeypatch.setattr(StandbyNodes, "writable_node", lambda _: "")


class Recording:
    """`stages` has the objects of an archive after each step. The first step is in the base copy."""

    def __init__(self, *steps: Step) -> None:
        self.stages: list[dict[str, bytes]] = []
        with Sim(nodes=1, shards=2) as sim:
            for step in steps:
                replies = [step(sim)] if callable(step) else sim.connect("a").pipeline(*step)
                assert not any(isinstance(reply, Exception) for reply in replies), replies
                if not self.stages:
                    archiver = SimArchiver(sim)
                archiver.catch_up()
                self.stages.append(dict(archiver.destination.objects))
        self.period = period_of(archiver.archive)
        self.state_at = cache(partial(restore, archiver.archive, self.period))


class Link(Pipeline):
    """A connection whose requests pass through `Standby.intercept`, which may replace them."""

    def __init__(self, standby: Standby) -> None:
        self._socket = standby.sim.socket("a")
        self._standby, self._reader, self._failure, self._hint = standby, hiredis.Reader(), "", ""
        self.call(*standby.login)  # gets the refusal of a full server

    def send(self, data: bytes) -> None:
        self.deliver(self._standby.intercept(self, data) or data)

    def deliver(self, data: bytes) -> None:
        super().send(data)


class Standby:
    """The target of `recording`. When its follower waits, `on_wait` runs and the archive grows by a stage."""

    def __init__(self, sim: Sim, recording: Recording) -> None:
        self.sim, self.recording, self.call = sim, recording, sim.connect("a")
        self.destination = MemoryDestination(dict(recording.stages[0]))
        self.stages = recording.stages[1:]
        self.intercept: Callable[[Link, bytes], bytes | None] = lambda _link, _data: None
        self.on_wait: Callable[[], object] = lambda: None
        self.is_stopping = lambda: not self.stages and self.follower._is_loaded
        self.login = ["PING"]

    def restrict(self, rules: str) -> None:
        """Gives the follower a user of its own, and adds ACL `rules` to it."""
        self.call(f"ACL SETUSER follower on >secret {rules}")
        self.login = ["AUTH", "follower", "secret"]

    def follow(self, timeline: int | None = None, *, resyncs: bool = False, **scope: Any) -> None:
        world, deadline = self.sim.world, self.sim.world.now + 60

        def sleep(seconds: float) -> None:
            assert world.now < deadline, "the follower does not end"
            if seconds:
                self.sim.run(seconds)
            if seconds >= POLL_S:
                self.on_wait()
                self.destination.objects = dict(self.stages.pop(0)) if self.stages else self.destination.objects

        self.follower = ArchiveFollower(
            Catalog(Archive(self.destination)),
            timeline,
            RestoreScope(**scope),
            connect=partial(Link, self),
            check_empty=lambda: None,
            is_stopping=self.is_stopping,
            clock=Clock(lambda: world.now, lambda: UNIX_S + world.now),
            sleep=sleep,
            query_nodes=lambda: [NodeStatus(name, name, info=self.sim.info(name)) for name in self.sim.running[1:]],
            resyncs=resyncs,
        )
        self.follower.run()

    def position(self) -> Any:
        return (stored := self.call([b"GET", POSITION_KEY])) and StandbyPosition.decode(stored)

    def state(self) -> State:
        state = {}
        for database in (1, 0):
            names = set(self.call.pipeline(f"SELECT {database}", "KEYS *")[1]) - {POSITION_KEY}
            for name in names:
                state[database, name.decode()] = rdb.load(self.call([b"DUMP", name]), 1 << 30).content
        return state

    def check(self) -> None:
        """Checks that a position which claims consistency is right."""
        if (position := self.position()) is not None and position.is_consistent:
            restored = self.recording.state_at(position.time_us).items()
            assert self.state() == {key: value for key, value in restored if key != (0, POSITION_KEY.decode())}

    def assert_current(self) -> None:
        found = self.position()
        assert (found.state, found.is_consistent, found.time_us) == ("stopped", True, self.recording.period.until_us)
        self.check()
