"""Clients that carry on after an error, and the checks that a late write overwrites nothing and a pop loses nothing."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

import hiredis

from respkv.replies import errors
from respkv.shard.pipeline.batching.overdue import POP_TIMEOUTS
from tests.sim.checks.catalog import Check
from tests.sim.checks.excuses import ANY_CAUSE, FAULT_MARGIN_S
from tests.sim.checks.invariants import Broken
from tests.sim.checks.linearizable import Outcome
from tests.sim.sockets import Socket
from tests.sim.workloads.client_tasks import NOTHING, SLOTS_USED, ClientTask, Command, Steps, key_in, outcome_of, words

if TYPE_CHECKING:
    from tests.sim.world import World

_SET_ALL = b"for _, key in ipairs(KEYS) do redis.call('SET', key, ARGV[1]) end"
_POP_ALL = b"return redis.call('LPOP', KEYS[1], 100)"


@dataclass
class _Register:
    """A string that is set to rising labels. It may hold `value`, or any label above `final_through`."""

    key: bytes
    value: bytes | None = None
    final_through: bytes = b""


class Overwriter(ClientTask):
    """Sets strings on several shards, one request at a time. It may give up on one, and reconnect to the same node.

    An acknowledged write makes final the earlier writes to its keys, and all earlier ones of its connection.
    """

    def __init__(self, world: World, name: str, _shared: None) -> None:
        super().__init__(world, name)
        self._labels = 0

    def use_connection(self) -> Steps[None]:
        world, rng, name = self.world, self.rng, f"{self.name}.{self.connections}"
        registers = [_Register(key_in(world, slot, name)) for slot in range(SLOTS_USED)]
        has_reconnected = has_timed_out = False
        while not self.should_stop:
            self._labels += 1
            label, written = b"%06d" % self._labels, rng.sample(registers, rng.choice((1, 1, 2, 3)))
            outcome = yield from self._try(self._write([each.key for each in written], label))
            if outcome == "applied":
                for each in written:
                    each.value = each.final_through = label
                if has_timed_out:
                    world.checks[Check.LATE_WRITES] += 1
                    yield from self._check(registers, label, are_final=not has_reconnected)
                    yield rng.choice((0.0, 3.0))  # the next write would hide a late one
                    yield from self._check(registers, b"", are_final=False)
                    has_timed_out = False
            elif outcome == "unknown":
                has_timed_out = True
                if self._sent_at or rng.random() < 0.2:
                    yield from self._reconnect()
                    has_reconnected = True
            yield self.think_s()
        yield from self._check(registers, b"", are_final=False)

    def _try(self, commands: list[Command]) -> Steps[Outcome]:
        """Returns the outcome of a request, for which the client may have a short timeout of its own."""
        if self.rng.random() < 0.7:
            return outcome_of((yield from self.call(*commands)))
        self.send(*commands)
        patience_s = self.rng.choice((0.001, 0.05))
        for _ in commands:
            if (reply := (yield from self.receive(patience_s))) is NOTHING:
                return "unknown"
        return outcome_of(reply)

    def _write(self, keys: list[bytes], label: bytes) -> list[Command]:
        sets = [words("SET", key, label) for key in keys]
        match self.rng.randrange(4):
            case 0:
                return [words("MULTI"), *sets, words("EXEC")]
            case 1:
                return [words("EVAL", _SET_ALL, len(keys), *keys, label)]
        return sets if len(keys) == 1 else [words("MSET", *(word for key in keys for word in (key, label)))]

    def _reconnect(self) -> Steps[None]:
        node = self.socket.node
        self.socket.close()
        while not self.socket.is_closed:  # a paused node cannot tell the order of what it finds in several sockets
            yield 0.001
        self._reader = hiredis.Reader()
        self._sent_at.clear()
        if node.accepts_clients:  # otherwise the next request finds the connection closed
            self.socket = Socket(node, partial(node.server.connect, False), on_output=self._on_output)

    def _check(self, registers: list[_Register], label: bytes, *, are_final: bool) -> Steps[None]:
        for each in registers:
            value = yield from self.call(words("GET", each.key))
            if outcome_of(value) != "applied":
                continue
            if value != each.value and (value or b"") <= each.final_through:
                raise Broken(f"{self}: a late write has set {each.key} to {value}, after it was {each.value}")
            each.value, each.final_through = value, max(each.final_through, label if are_final else value or b"")


class Taker(ClientTask):
    """Fills a list, and takes all of it in one of several ways. Its jobs must arrive or stay in the list."""

    def __init__(self, world: World, name: str, _shared: None) -> None:
        super().__init__(world, name)
        self._lists = 0

    def use_connection(self) -> Steps[None]:
        world, rng = self.world, self.rng
        while not self.should_stop:
            self._lists += 1
            key, empty = (
                key_in(world, slot, f"{self.name}.{self._lists}") for slot in rng.sample(range(SLOTS_USED), 2)
            )
            jobs = [bytes(rng.choice(world.parameters.value_bytes)) for _ in range(rng.choice((1, 1, 5)))]
            if outcome_of((yield from self.call(words("RPUSH", key, *jobs)))) == "applied":
                sent_at = world.now
                pop = rng.choice(self._pops(key, empty))
                reply = yield from self.call(*pop)
                if outcome_of(reply) == "unknown" and not self._may_be_unknown(pop, reply, sent_at):
                    # A pop that was not applied also gets TIMEOUT if the log has been trimmed since it was sent.
                    is_kept = (yield from self._settled_length(key)) == len(jobs)
                    if not world.excuses.grant("unknown pop (not applied)", is_kept):
                        raise Broken(f"{self}: the jobs in {key} are lost: {reply}")
                if outcome_of(reply) == "applied":
                    world.checks[Check.POPS] += 1
                    if not _contains(reply, jobs):
                        raise Broken(f"{self}: {reply} lacks the jobs in {key}")
            yield self.think_s()

    def _settled_length(self, key: bytes) -> Steps[int]:
        """Returns the length of a list after a successful write, which a late pop cannot follow."""
        for command in (words("SET", key + b".settled", 1), words("LLEN", key)):
            while outcome_of(reply := (yield from self.call(command))) != "applied":
                yield self.think_s()
        return reply

    @staticmethod
    def _pops(key: bytes, empty: bytes) -> list[list[Command]]:
        return [
            [words("LPOP", key, 100)],
            [words("BLMPOP 0 1", key, b"LEFT", b"COUNT", 100)],
            [words("LMPOP 2", empty, key, b"LEFT", b"COUNT", 100)],
            [words("EVAL", _POP_ALL, 1, key)],
            [words("MULTI"), words("LRANGE", key, 0, -1), words("DEL", key), words("EXEC")],
        ]

    def _may_be_unknown(self, pop: list[Command], reply: Any, sent_at: float) -> bool:
        world, node = self.world, self.socket.node
        # Its batch's first timeout runs from the first command, which may be another client's.
        is_cut_off = world.now - sent_at >= (POP_TIMEOUTS - 1) * world.timeout_ms / 1000
        if errors.timeout().text in str(reply) and (is_cut_off or pop[0][0] == b"BLMPOP"):
            excuse = "unknown pop, cut off" if is_cut_off else "unknown pop, to be pushed back"
            if world.excuses.grant_during(excuse, ANY_CAUSE, sent_at - FAULT_MARGIN_S, world.now):
                return True
        lacks_log = not all(handle.leadership.follows_log for handle in node.core.handles) or any(
            each["on"] == node.name and each["event"] in ("snapshot_installed", "replica_dropped")
            for each in world.logs
        )
        return world.excuses.grant("unknown pop (no log)", lacks_log)


def _contains(reply: Any, jobs: list[bytes]) -> bool:
    return reply == jobs or (isinstance(reply, list) and any(_contains(each, jobs) for each in reply))
