"""Clients whose writes show whether a restored state is one that the cluster could have had, and the checks of it.

No key has a hash tag, so the keys of one command usually belong to several shards.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from tests.scenarios.faults.load import Client, Round
from tests.sim.archiver import State, now_us
from tests.sim.cluster import Sim

CHUNK_BYTES = 2048
"""The size from which the cluster should split an entry into chunks."""
_ACCOUNTS = [f"account:{number}" for number in range(8)]
_SOURCES = 3
_TRANSFER = "redis.call('DECRBY', KEYS[1], ARGV[1]) return redis.call('INCRBY', KEYS[2], ARGV[1])"


@dataclass
class Write:
    """A command that sets each of its new `keys` to `value` or, without any, a flush. Times are by a correct clock.

    `database` is None for FLUSHALL. `acked_us` is infinite if the outcome is unknown.
    """

    database: int | None
    sent_us: int
    keys: Sequence[str] = ()
    value: bytes = b""
    acked_us: float = math.inf


@dataclass
class History:
    """What the clients have sent. No archive time may differ from a correct clock by more than `error_us`."""

    error_us: int
    writes: list[Write] = field(default_factory=list)
    flush: Write | None = None

    def check(self, state: State, time_us: int) -> None:
        """Checks the state that a restore to `time_us` has produced."""
        balances = [int(state.get((0, account), 0)) for account in _ACCOUNTS]
        assert sum(balances) == 0, f"a transfer is split: {balances}"
        for number in range(_SOURCES):
            source, copy = (int(state.get((0, f"{name}:{number}"), 0)) for name in ("source", "copy"))
            assert copy <= source, f"copy:{number} has the value {copy}, which its source has not reached"
        for write in self.writes:
            values = {state.get((write.database, key)) for key in write.keys}
            assert values in ({None}, {write.value}), f"{write.keys} is split or has a wrong value"
            if values == {None}:
                assert write.acked_us >= time_us - self.error_us or self._may_be_flushed(write, time_us), (
                    f"{write.keys} was acknowledged at {write.acked_us}, and is missing at {time_us}"
                )
            else:
                assert write.sent_us <= time_us + self.error_us, f"{write.keys} was sent after {time_us}"
                assert not self._is_flushed(write, time_us), f"{write.keys} was flushed before {time_us}"

    def check_before_flush(self, state: State) -> None:
        """Checks the state at the archive time of the flush. Clock errors must not matter."""
        for write in self.writes:
            is_present = (write.database, write.keys[0]) in state
            assert is_present or write.acked_us >= self.flush.sent_us, f"{write.keys} is missing before the flush"

    def _flush_covers(self, write: Write) -> bool:
        return self.flush is not None and self.flush.database in (None, write.database)

    def _may_be_flushed(self, write: Write, time_us: int) -> bool:
        flush, latest_us = self.flush, time_us + self.error_us
        return self._flush_covers(write) and write.sent_us <= flush.acked_us and flush.sent_us <= latest_us

    def _is_flushed(self, write: Write, time_us: int) -> bool:
        flush, earliest_us = self.flush, time_us - self.error_us
        return self._flush_covers(write) and write.acked_us < flush.sent_us and flush.acked_us < earliest_us


class Writer(Client):
    """Sends transfers, copies and numbered writes at random, and the history's only flush once it `may_flush`."""

    def __init__(self, sim: Sim, node: str, name: str, history: History) -> None:
        super().__init__(sim, node, name)
        self.may_flush = False
        self._history = history

    def round(self) -> Round:
        kinds = (self._transfer, self._copy, self._write)
        yield from self._flush() if self.may_flush and self._history.flush is None else self.random.choice(kinds)()
        self.acks += 1

    def _transfer(self) -> Round:
        (source, target), amount = self.random.sample(_ACCOUNTS, 2), self.random.randrange(1, 1000)
        if self.random.random() < 0.5:
            yield [["MULTI"], ["DECRBY", source, amount], ["INCRBY", target, amount], ["EXEC"]]
        else:
            yield [["EVAL", _TRANSFER, 2, source, target, amount]]

    def _copy(self) -> Round:
        number = self.random.randrange(_SOURCES)
        yield [["INCR", f"source:{number}"], ["COPY", f"source:{number}", f"copy:{number}", "REPLACE"]]

    def _write(self) -> Round:
        writes, choice = self._history.writes, self.random.choice
        keys = [f"write:{len(writes)}:{part}" for part in range(choice((1, 1, 2, 3)))]
        value = b"%d," % len(writes) * choice((1, 1, 1, CHUNK_BYTES))
        writes.append(write := Write(choice((0, 0, 1)), now_us(self._sim), keys, value))
        pairs = (part for key in keys for part in (key, value))
        yield from self._send(write, ["MSET" if len(keys) > 1 else "SET", *pairs])

    def _flush(self) -> Round:
        self._history.flush = flush = Write(self.random.choice((None, 0, 1)), now_us(self._sim))
        yield from self._send(flush, ["FLUSHALL" if flush.database is None else "FLUSHDB"])

    def _send(self, write: Write, command: list[Any]) -> Round:
        replies = yield [["SELECT", write.database or 0], command, ["SELECT", 0]]
        if replies[1:2] == [b"OK"]:
            write.acked_us = now_us(self._sim)
