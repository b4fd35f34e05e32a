"""Creates journals as an upgrade from version 0.1.0 finds them, with unapplied entries that contain commands.

A majority has all these entries and the other replicas have a prefix. The first leader therefore commits them, and
every replica executes their commands (`respkv.shard.state.legacy`). The history records them as operations of an
earlier client, with the replies that the model predicts.
"""

from __future__ import annotations

import random
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec

from respkv.keyspace.hash_slot import slot_of
from respkv.raft.chunking import Body, ChunkedAppend
from respkv.raft.log import NO_OP, VoterStatus
from respkv.shard.protocol.legacy import Guarded
from respkv.shard.protocol.runs import LargePut, Ops, Puts
from respkv.shard.protocol.transaction import EXEC_OP, Watched, exec_args
from respkv.shard.replica.journal_opening import open_journal
from respkv.storage.record import STRING, Record, encode_puts, fingerprint_of
from respkv.system.clock import Clock
from tests.sim.checks import model
from tests.support.shard import fail

if TYPE_CHECKING:
    from respkv.raft.log import ShardLog
    from tests.sim.node import SimNode
    from tests.sim.world import World

ENTRIES = 12  # approximately, per shard
COMMANDS_MAX = 5
_OLD_S = 1.0  # how long ago the first was proposed
_encode = msgspec.msgpack.Encoder().encode


class _Entry:
    """One entry of version 0.1.0: an ordinary command, or the head and value of a large one."""

    def __init__(self, now_ms: int, runs: list[Any], value: bytes = b"") -> None:
        self._content = _encode((now_ms, 1, [("a", 7, 0, 0)], runs))
        self._value = value

    def add_to(self, log: ShardLog, chunk_bytes: int) -> None:
        if self._value:
            ChunkedAppend(Body([len(self._value)], [self._value]), self._content, chunk_bytes).finish(log, 1)
        else:
            log.add(b"\0" + self._content, log.last_index + 1, 1)


def write_legacy_journals(world: World) -> None:
    """Writes the journals of all nodes before any of them starts."""
    rng = random.Random(world.seed + 2)
    entries = _LegacyWorkload(world, rng).entries
    has_all: dict[int, list[str]] = {
        shard.id: rng.sample(shard.replicas, len(shard.replicas) // 2 + 1) for shard in world.topology.shards
    }
    for node in world.nodes.values():
        held = {
            shard: all_ if node.name in has_all[shard] else all_[: rng.randint(0, len(all_))]
            for shard, all_ in entries.items()
        }
        world.act(node, partial(_write, node, held))


def _write(node: SimNode, entries: dict[int, list[_Entry]]) -> None:
    shards, tunables = node.world.topology.shards_of(node.name), node.world.tunables
    journal = open_journal(
        node.config(), shards, node.disk, clock=Clock(node.clock, node.wall_s), tunables=tunables, on_failure=fail
    )
    for shard, log in journal.logs.items():
        log.set_voter_status(VoterStatus.VOTER)
        log.setCurrentTerm(1, node.world.topology.shards[shard].replicas[0])
        log.add(NO_OP, log.last_index + 1, 1)
        for entry in entries[shard]:
            entry.add_to(log, tunables.log_chunk_bytes)
    journal.flush_and_wait()
    journal.close()


class _LegacyWorkload:
    """Generates the commands that clients sent to version 0.1.0, and the entries that hold them."""

    def __init__(self, world: World, rng: random.Random) -> None:
        self.entries: dict[int, list[_Entry]] = {shard.id: [] for shard in world.topology.shards}
        self._world = world
        self._rng = rng
        self._db: model.Db = {}
        self._at = world.now - _OLD_S
        self._now_ms = int(world.wall_s() * 1000)
        for _ in range(ENTRIES * len(world.topology.shards)):
            self._add_entry()

    def _add_entry(self) -> None:
        """Adds one entry for the shard of the first generated command, with any further commands for that shard."""
        shard, commands = -1, []
        for _ in range(self._rng.randint(1, COMMANDS_MAX)):
            args = tuple(self._world.workload.command(self._rng))
            keys = model.keys_of(args)
            if not keys or args[0] in {b"TRANSACTION", b"SCRIPT", *model.READS}:
                continue
            at = self._world.topology.slots[slot_of(keys[0])]
            shard = at if shard < 0 else shard
            if at == shard:
                commands.append(args)
        if not commands:
            return
        entry = self._guarded(commands) if self._rng.random() < 0.3 else self._plain(commands)
        self.entries[shard].append(entry)

    def _run(self, args: model.Args) -> None:
        """Records a command in the history, with the reply that the model predicts."""
        operation = self._world.history.invoke("0.1.0", args, self._at)
        self._at += _OLD_S / 10_000
        operation.complete(self._at, model.COMMANDS[args[0]](self._db, args))
        self._at += _OLD_S / 10_000

    def _plain(self, commands: list[model.Args]) -> _Entry:
        """Encodes plain SETs as columns and other commands as arguments. A large value is stored in separate chunks."""
        runs: list[Any] = []
        for args in commands:
            is_put = args[0] == b"SET" and len(args) == 3
            if is_put and len(args[2]) >= self._world.parameters.mib:
                self._run(args)
                return _Entry(self._now_ms, [*runs, LargePut(slot_of(args[1]), args[1], len(args[2]))], args[2])
            self._run(args)
            if is_put:
                runs.append(Puts([slot_of(args[1])], [args[1]], *encode_puts([args[1]], [args[2]])))
            else:
                runs.append(Ops([list(args)]))
        return _Entry(self._now_ms, runs)

    def _guarded(self, commands: list[model.Args]) -> _Entry:
        """Encodes a transaction that watches a key. At random the key counts as modified, which aborts it."""
        key = model.keys_of(commands[0])[0]
        known = self._db.get(key)
        found = None if known is None else Record(STRING, 0, known[0])
        is_touched = self._rng.random() < 0.3 or (known is not None and known[1])
        fingerprint = b"other" if is_touched else fingerprint_of(key, found)
        if not is_touched:
            for args in commands:
                self._run(args)
        args = exec_args([Watched(key, fingerprint, 7)], [list(words) for words in commands])
        return _Entry(self._now_ms, [Guarded([args]), Guarded([[EXEC_OP]])])
