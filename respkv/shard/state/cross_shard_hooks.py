"""The interface through which a shard's executor reaches `respkv.shard.cross_shard`, which is built on top of it.

The *executor* executes commands on one shard's keys. A *run* is the leader's execution of the commands for one log
entry. Shard 0's leader is the *coordinator* of the two-phase commit that makes a cross-shard transaction atomic. An
*internal operation* is a command that only the server can send to a shard.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple, Protocol

from respkv.keyspace.db import Db
from respkv.reply import Reply, RespError
from respkv.scripting import Ended
from respkv.shard.state.reply_budget import Admit
from respkv.shard.state.script_calls import ScriptHost


class LocalShard(NamedTuple):
    """What cross-shard code may use of the executor that calls it.

    Attributes:
        db: the shard's keyspace, with database 0 selected.
        script_host: gives Lua scripts access to this shard and to others.
        run: executes a command or internal operation, and returns its reply.
    """

    db: Db
    script_host: ScriptHost
    run: Callable[[list[bytes]], Reply]


class EarlierCommandFailed(Ended):
    """The command at `position` of the current run has failed on another shard, possibly after later ones began."""

    def __init__(self, position: int, reply: RespError) -> None:
        super().__init__(reply)
        self.position = position


class CrossShardHooks(Protocol):
    """Executes, on one shard, the internal operations that make up cross-shard transactions."""

    def execute(self, local: LocalShard, args: list[bytes], position: int | None) -> Reply:
        """Executes a cross-shard transaction, which is command `position` of a run.

        If other shards have yet to reply, returns None, and `finish_run` supplies the reply. Returns an error outside a
        run, where `position` is None, and on any shard but shard 0.
        """

    def run_step(self, local: LocalShard, args: list[bytes], db: Db) -> Reply:
        """Executes this shard's part of a multi-key command in the database `db`."""

    def participate(self, local: LocalShard) -> Reply:
        """Executes the commands that the coordinator of a two-phase commit sends to this shard."""

    def finish_run(self, local: LocalShard, replies: list[Any], admit: Admit | None) -> None:
        """Called after a run's last command. Waits for the other shards, if the run has used any.

        Their results complete `replies`, and the decision to commit is added to the run's writes.
        `admit(position, size)` returns whether the run's command at `position` may have a large reply of `size` bytes.
        """

    def discard_run(self) -> None:
        """Called when a run is discarded without a log entry. Never yields to the event loop."""
