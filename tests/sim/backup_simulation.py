"""Archives a cluster under random clock errors, faults and resharding, and checks many restores from the archive."""

from __future__ import annotations

import random
from dataclasses import replace
from itertools import takewhile

from respkv.admin.backup.catalog import Catalog, Period
from respkv.admin.backup.objects import Archive, Retention
from respkv.admin.backup.upkeep import Upkeep
from respkv.constants.tunables import Tunables
from tests.scenarios.faults.load import running
from tests.sim.archiver import SimArchiver, State, entry_times, period_of, restore, set_clocks, unbounded
from tests.sim.backup_readers import Readers
from tests.sim.backup_workload import CHUNK_BYTES, History, Writer
from tests.sim.checks.invariants import UNIX_S
from tests.sim.cluster import Sim
from tests.support.memory_destination import MemoryDestination

STEPS = 150
SAMPLES = 8
"""The number of times of each kind that are restored."""
_ERROR_S_MAX = 0.95  # a node ignores its clock if that is over a second from the median
_RESHARDING_ERROR_S_MAX = 0.45  # a handover waits while two clocks differ by over a second
_ROUND_STEPS = ("prepare_proposed", "prepare_committed", "decision_proposed", "decision_committed", "settle_proposed")
_TUNABLES = Tunables(log_chunk_bytes=CHUNK_BYTES, large_value_bytes=CHUNK_BYTES, value_chunk_bytes=CHUNK_BYTES)


def simulate(seed: int) -> None:
    """Raises AssertionError or `Gap` if the seed finds a bug. Odd seeds add and remove shards."""
    rng, reshards = random.Random(seed), seed % 2 == 1
    with Sim(3, rng.choice((1, 2, 3) if reshards else (2, 3, 3)), seed=seed, tunables=_TUNABLES) as sim:
        run = _Run(sim, rng, reshards)
        run.archive_under_faults()
        _Restores(run.archiver.destination, run.history, rng).check(run.final_state())


class _Run:
    def __init__(self, sim: Sim, rng: random.Random, reshards: bool) -> None:
        self._sim = sim
        self._rng = rng
        self._error_s = error_s = rng.choice((0.02, 1, 1)) * (_RESHARDING_ERROR_S_MAX if reshards else _ERROR_S_MAX)
        set_clocks(sim, **dict(zip("abc", rng.sample((-error_s, 0, error_s), 3), strict=True)))
        # `LogPage.ahead_ms` is rounded to whole seconds, which can add half a second.
        self.history = History(round(1e6 * (error_s + (0.5 if 2 * error_s >= 0.5 else 0.005))))
        self._writers = [Writer(sim, node, f"{sim.world.seed}.{node}", self.history) for node in "abc"]
        self._changes = 3 * reshards
        if reshards and rng.random() < 0.3:
            self._reshard()
            sim.run(rng.uniform(0, 0.5))
        self.archiver = SimArchiver(sim)

    def archive_under_faults(self) -> None:
        sim, rng, archiver = self._sim, self._rng, self.archiver
        weights = {self._read: 50, archiver.store: 30, self._burst: 12, archiver.restart: 5, self._heal: 8}
        weights |= {self._fault: 4, self._transfer: 3, self._take_base: 2, self._flush: 1, self._reshard: 4}
        with running(sim, self._writers, acks=2):
            for step in rng.choices(list(weights), list(weights.values()), k=STEPS):
                step()
                sim.run(rng.choice((0, 0, 0.002, 0.02, 0.3)) * rng.random())
            self._heal()
        sim.wait_for_change()
        archiver.catch_up(2 * self._error_s + 1)

    def final_state(self) -> State:
        state: State = {}
        for database in (0, 1):
            client = self._sim.client("a", db=database)
            keys = client.keys()
            state |= {(database, key.decode()): value for key, value in zip(keys, client.mget(keys), strict=True)}
        return state

    def _read(self) -> None:
        """Reads from all nodes in random order, or from one, which may be a follower or a deposed leader."""
        rng, nodes = self._rng, self._sim.running
        nodes = "".join(rng.sample(nodes, rng.choice((1, len(nodes), len(nodes)))))
        self.archiver.read(rng.choice(self.archiver.sequencer.shards), nodes)

    def _burst(self) -> None:
        for writer in self._writers:
            writer.burst(0.05)

    def _fault(self) -> None:
        """Kills or isolates a shard's leader right after a step of a round, which aborts many of them."""
        sim, rng, logs = self._sim, self._rng, self._sim.world.logs
        self._heal()
        self._burst()
        step, seen = rng.choice(_ROUND_STEPS), len(logs)
        sim.world.step_until(lambda: any(each["event"] == step for each in logs[max(seen, len(logs) - 5) :]), 1)
        name = rng.choice(sim.leaders.replace("-", "") or sim.running)
        if rng.random() < 0.5:
            sim.kill(name, power=rng.random() < 0.5)
        else:
            sim.isolate(name, notice=rng.random() < 0.5)

    def _heal(self) -> None:
        self._sim.heal()
        self._sim.start("".join(name for name in "abc" if name not in self._sim.running))

    def _transfer(self) -> None:
        sim, rng = self._sim, self._rng
        shard, successor = rng.choice(list(sim.world.shards)), rng.choice(sim.running)
        leader = sim.world.leader_of(shard)
        if leader is not None and leader.node != successor and not leader.group.transferring:
            sim.begin_transfer(leader.node, successor, shard)

    def _take_base(self) -> None:
        self._heal()
        self.archiver.take_base()

    def _flush(self) -> None:
        self._rng.choice(self._writers).may_flush = True
        self._burst()

    def _reshard(self) -> None:
        sim, rng, cluster_map = self._sim, self._rng, self._sim.world.cluster_map
        shards, name = list(sim.world.shards), rng.choice(sim.running)
        if not self._changes or not sim[name].accepts_clients:
            return
        self._changes -= 1
        if cluster_map.change is not None:
            request = "CANCEL"
        elif len(shards) == 1 or (len(shards) < 4 and rng.random() < 0.5):
            request = f"ADD-SHARD {len(cluster_map.topology.shards)}"
        else:
            request = f"REMOVE-SHARD {rng.choice(shards[1:])}"
        sim.send(name, f"CLUSTER CHANGE {request}")


class _Restores:
    """Checks restores from an archive, and that no time ever gives two states."""

    def __init__(self, destination: MemoryDestination, history: History, rng: random.Random) -> None:
        self._destination = destination
        self._archive = Archive(destination)
        self._history = history
        self._rng = rng
        self._states: dict[int, State] = {}

    def check(self, final: State) -> None:
        period = period_of(self._archive)
        assert self._restore(period, period.until_us) == final
        for time_us in self._sample(entry_times(self._archive, period)) + self._round_times(period):
            self._restore(period, time_us + self._rng.randrange(2))
        self._check_newest_times(period)
        for base in period.bases:
            self._restore(period, base.contents.from_us)
            self._restore(replace(period, bases=period.bases[:1]), base.contents.from_us)
        self._check_flush(period)
        Readers(self._destination, self._states, self._rng).check()
        self._check_merged()

    def _sample(self, times: list[int]) -> list[int]:
        return self._rng.sample(times, min(SAMPLES, len(times)))

    def _round_times(self, period: Period) -> list[int]:
        """Returns times of decisions, which include the handovers."""
        times = {cursor.decided_us for _, header in period.logs for cursor in header.cursors.values()}
        return self._sample(sorted(each for each in times if period.from_us <= each < period.until_us))

    def _restore(self, period: Period, time_us: int, archive: Archive | None = None) -> State:
        state = restore(archive or self._archive, period, time_us)
        self._history.check(state, time_us)
        assert self._states.setdefault(time_us, state) == state, f"{time_us / 1e6 - UNIX_S} has two states"
        return state

    def _check_newest_times(self, period: Period) -> None:
        """Restores the `until_us` of log objects from the objects that were stored up to then, and from all."""
        firsts = {header.until_us: log.name for log, header in reversed(period.logs) if header.until_us in period}
        for time_us in self._sample(sorted(firsts)):
            last, objects = firsts[time_us], self._destination.objects
            names = [*takewhile(last.__ne__, objects), last]
            early = Archive(MemoryDestination({name: objects[name] for name in names}))
            for each in Catalog.read(early).periods():
                assert each.until_us == time_us
                self._restore(each, time_us, early)
            self._restore(unbounded(period), time_us)

    def _check_flush(self, period: Period) -> None:
        flush = self._history.flush
        assert len(period.flushes) <= (flush is not None), f"no client has sent all of {period.flushes}"
        if period.flushes:
            ((time_us, databases),) = ((each.time_us, each.databases) for each in period.flushes)
            assert databases in (None, (flush.database,))  # FLUSHDB of the only database in use writes a FLUSHALL
            self._history.check_before_flush(self._restore(period, time_us))
        elif flush is not None:
            is_in_period = period.from_us + self._history.error_us < flush.sent_us < flush.acked_us < period.until_us
            assert not is_in_period, "the flush is not listed"

    def _check_merged(self) -> None:
        upkeep = Upkeep(self._archive, Retention(1 << 60), base_every_us=1 << 60)
        upkeep.survey(1, period_of(self._archive).logs[-1][0].last)
        upkeep.merge()
        period = period_of(self._archive)
        for time_us in self._sample(sorted(self._states)):
            self._restore(period, time_us)
