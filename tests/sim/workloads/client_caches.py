"""Checks client-side caching: a client's cache shows its own writes, and no cache stays stale.

Each key is written only a few times, because a further write would invalidate a stale value and so hide it.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from respkv.constants.tunables import DEFAULT_TUNABLES
from tests.sim.checks.catalog import Check
from tests.sim.checks.excuses import ANY_FAULT, FAULT_MARGIN_S, IN_FLIGHT_S, INTERRUPTION
from tests.sim.checks.invariants import Broken
from tests.sim.workloads.client_tasks import (
    SLOTS_USED,
    ClientTask,
    Command,
    Disconnected,
    Steps,
    key_in,
    outcome_of,
    words,
)

if TYPE_CHECKING:
    from tests.sim.world import World

FLUSHED_DATABASE = 9  # no other client uses it
SET_SCRIPT = b"for _, key in ipairs(KEYS) do redis.call('SET', key, ARGV[1]) end"
GET_SCRIPT = b"return redis.call('GET', ARGV[1])"
ROUND_S = 0.2
STALE_ROUNDS_MAX = 20  # longer than a node needs to notice that it is cut off from a leader


@dataclass
class CachedKeys:
    """The keys that are currently written, and the last acknowledged version of all keys."""

    current: list[bytes] = field(default_factory=list)
    versions: dict[bytes, int] = field(default_factory=dict)


class _TrackingClient(ClientTask):
    def __init__(self, world: World, name: str, keys: CachedKeys) -> None:
        super().__init__(world, name)
        self._keys = keys
        self._cache: dict[bytes, int] = {}
        self._full_invalidations = 0

    def start_tracking(self) -> Steps[None]:
        self._cache = {}
        prefixes = [word for slot in range(SLOTS_USED) for word in (b"PREFIX", key_in(self.world, slot, "cached"))]
        self._is_broadcast = self.rng.random() < 0.2
        mode = [b"BCAST", *prefixes] if self._is_broadcast else []
        if (reply := (yield from self.call(words("HELLO 3"), words("CLIENT TRACKING ON", *mode)))) != b"OK":
            raise Broken(f"{self}: CLIENT TRACKING has failed: {reply}")

    def fill(self, keys: list[bytes]) -> Steps[None]:
        """Reads those of `keys` that are not cached."""
        missing = [key for key in keys if key not in self._cache]
        if missing:
            self.send(*map(self.read_of, missing))
        for key in missing:
            if not isinstance(value := (yield from self.reply()), Exception):
                self._cache[key] = int(value or 0)

    def read_of(self, key: bytes) -> Command:
        return words("GET", key)

    def on_push(self, message: list[Any]) -> None:
        self._full_invalidations += message[1] is None
        for key in list(self._cache) if message[1] is None else message[1]:
            self._cache.pop(key, None)


class CachingWriter(_TrackingClient):
    """Caches keys and overwrites them. Their invalidation must precede the reply to the next command."""

    def use_connection(self) -> Steps[None]:
        began_at = self.world.now
        yield from self.start_tracking()
        self._check_delay(began_at, DEFAULT_TUNABLES.tracking_ready_timeout_s)
        for number in range(self.rng.randint(1, 12)):
            names = [f"cached{self.connections}.{number}.{at}" for at in range(2)]
            keys = [key_in(self.world, self.rng.randrange(SLOTS_USED), name) for name in names]
            self._keys.current = keys
            for version in (1, 2):
                yield self.think_s()
                if self.should_stop:
                    return
                written = self.rng.sample(keys, self.rng.choice((1, 2)))
                yield from self._overwrite(written, self._write(written, version))
                self._keys.versions |= dict.fromkeys(written, version)
        if self.rng.random() < 0.3:
            yield from self._flush()

    def _write(self, keys: list[bytes], version: int) -> list[Command]:
        sets = [words("SET", key, version) for key in keys]
        match self.rng.randrange(4):
            case 0:
                return [words("MULTI"), *sets, words("EXEC")]
            case 1:
                return [words("EVAL", SET_SCRIPT, len(keys), *keys, version)]
            case _:
                return sets if len(keys) == 1 else [words("MSET", *sets[0][1:], *sets[1][1:])]

    def _flush(self) -> Steps[None]:
        key = key_in(self.world, self.rng.randrange(SLOTS_USED), "cached")
        if (yield from self.call(words("SELECT", FLUSHED_DATABASE), words("SET", key, 1))) == b"OK":
            yield from self._overwrite([key], [words("FLUSHDB")])

    def _overwrite(self, keys: list[bytes], commands: list[Command]) -> Steps[None]:
        """Broadcasts and full invalidations follow all replies in flight, so they may follow a pipelined command's."""
        yield from self.fill(keys)
        pipelined = self.rng.choice(([], [], [words("PING")], [words("INCR", key_in(self.world, 0, "writes"))]))
        sent_at = self.world.now
        self.send(*commands, *pipelined)
        if outcome_of((yield from self.replies(len(commands) + len(pipelined)))[len(commands) - 1]) != "applied":
            raise Disconnected  # the write may still overwrite a later one, so its keys are not used again
        # A reply from the log waits for the leader's response only until the cluster timeout.
        self._check_delay(sent_at, min(DEFAULT_TUNABLES.follow_up_timeout_s, self.world.timeout_ms / 1000))
        late, full_invalidations = self._cache.keys() & keys, self._full_invalidations
        yield from self.call(words("PING"))
        is_fully_invalidated = late and self._full_invalidations > full_invalidations
        if not pipelined or self._is_broadcast or (is_fully_invalidated and self._may_have_missed_changes(sent_at)):
            late = self._cache.keys() & keys
        if late:
            raise Broken(f"{self}: the reply after that to {commands} precedes the invalidation of {sorted(late)}")
        self.world.checks[Check.OWN_WRITE] += 1

    def _check_delay(self, sent_at: float, timeout_s: float) -> None:
        """Ends the connection if a fault may have made the last reply give up waiting for a shard."""
        world = self.world
        is_slow = world.now - sent_at >= 0.9 * timeout_s  # the node's clock may drift
        if is_slow and world.excuses.grant_during("slow reply", ANY_FAULT, sent_at - FAULT_MARGIN_S, world.now):
            raise Disconnected

    def _may_have_missed_changes(self, sent_at: float) -> bool:
        world = self.world
        return world.excuses.grant_during("late full invalidation", INTERRUPTION, sent_at - IN_FLIGHT_S, world.now)


class CachingReader(_TrackingClient):
    """Keeps the current keys cached by READONLY reads, which it repeats as soon as a key is invalidated.

    Staleness is counted in rounds that end with a reply, because a paused node cannot send invalidations.
    """

    cluster_view = True

    def use_connection(self) -> Steps[None]:
        if self.cluster_view:
            yield from self.call(words("READONLY"))
        yield from self.start_tracking()
        stale_rounds: dict[tuple[bytes, int], int] = {}
        while stale_rounds or not (self.should_stop or self.rng.random() < 0.03):
            end = self.world.now + ROUND_S
            while self.world.now < end:
                yield from self.fill(self._keys.current)
                yield from self.await_push(min(end - self.world.now, ROUND_S / 4))
            yield from self.call(words("PING"))
            stale = [
                (key, version) for key, version in self._cache.items() if version < self._keys.versions.get(key, 0)
            ]
            stale_rounds = {each: stale_rounds.get(each, 0) + 1 for each in stale}
            if lasting := [each for each, rounds in stale_rounds.items() if rounds > STALE_ROUNDS_MAX]:
                raise Broken(f"{self}: these cached values stay stale: {lasting}")
            self.world.checks[Check.CACHE] += bool(self._cache) and not stale


class ScriptReader(CachingReader):
    """Fills its cache with scripts that do not declare the key that they read."""

    cluster_view = False

    def read_of(self, key: bytes) -> Command:
        declared = key_in(self.world, self.rng.randrange(SLOTS_USED), "declared")
        return words(self.rng.choice(("EVAL", "EVAL_RO")), GET_SCRIPT, 1, declared, key)
