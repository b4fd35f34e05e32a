"""What a script calls: which commands it may run, on which keys, and what becomes of their errors."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Final, Protocol

from respkv import errors
from respkv.cluster.slots import slot_of
from respkv.commands.core.args import database
from respkv.commands.core.table import COMMANDS, Spec, resolve, spec_keys
from respkv.commands.keys.sort import SORTS
from respkv.keyspace.db import Db
from respkv.keyspace.system import DATABASES_MAX, check_keys
from respkv.reply import OK, PONG, Reply, RespError
from respkv.scripting import Ended
from respkv.shard.state.refusal import Refusal


class Surroundings(Protocol):
    """What scripts need of the server around their shard."""

    @property
    def renamed(self) -> Mapping[bytes, bytes]:
        """`rename-command`: the original command for each lower-case name; empty if the name is disabled."""

    def has(self, keys: Sequence[bytes]) -> bool:
        """Whether all of them are on this shard."""

    def denial(self, user: bytes | None, spec: Spec, args: list[bytes]) -> RespError | None:
        """Why the user may not run this in a script, if so. None may do everything that is possible here."""

    def permits(self, args: list[bytes]) -> bool:
        """Whether scripts may call this though the command is not for them."""

    def has_one_database(self) -> bool:
        """Whether there is only database 0 in the cluster view."""

    def tell_shards(self, body: bytes) -> None:
        """The other shards are to know a script, too."""

    def run(self, spec: Spec, args: list[bytes], when_applied: Callable[[Callable[[], None]], None]) -> Reply:
        """Runs a command about the server. What others are to notice goes to `when_applied`. Raises RespError."""

    def called(self, spec: Spec, args: list[bytes], database: int, seconds: float) -> None:
        """A script has called this, and it took so long."""

    def failed(self, spec: Spec | None, error: RespError, *, ran: bool) -> None:
        """The call of a script ended in an error; `ran`: `called` was told of it. `spec` is None if there is none."""


class Alone:
    """Where there is no server."""

    @property
    def renamed(self) -> Mapping[bytes, bytes]:
        return {}

    def has(self, keys: Sequence[bytes]) -> bool:
        return True

    def denial(self, user: bytes | None, spec: Spec, args: list[bytes]) -> RespError | None:
        return None

    def permits(self, args: list[bytes]) -> bool:
        return False

    def has_one_database(self) -> bool:
        return True

    def tell_shards(self, body: bytes) -> None:
        """There are no others."""

    def run(self, spec: Spec, args: list[bytes], when_applied: Callable[[Callable[[], None]], None]) -> Reply:
        raise _not_allowed()

    def called(self, spec: Spec, args: list[bytes], database: int, seconds: float) -> None:
        """Nobody wants to know."""

    def failed(self, spec: Spec | None, error: RespError, *, ran: bool) -> None:
        """The same."""


def _time(_args: list[bytes]) -> Reply:
    return [b"%d" % part for part in divmod(time.time_ns() // 1000, 1_000_000)]


_HERE: Final[dict[str, Callable[[list[bytes]], Reply]]] = {
    "time": _time,
    "echo": lambda args: args[1],
    "ping": lambda args: args[1] if len(args) > 1 else PONG,
}
"""Commands about the server that need none."""


def _not_allowed() -> RespError:
    return errors.generic("This Redis command is not allowed from script")


def _not_local() -> RespError:
    return errors.generic("Script attempted to access a non local key in a cluster node")


class Running:
    """The script that the shard is running. Others can ask for it, and kill it, while it is suspended. That does not
    happen to reads outside of a run."""

    def __init__(self, name: bytes, keys: Sequence[bytes], args: Sequence[bytes], *, is_function: bool) -> None:
        self.name = name
        self.is_function = is_function
        self.began_at = time.monotonic()
        self.is_killed = False
        self.keys = keys
        self.args = args

    @property
    def command(self) -> list[bytes]:
        """What its client has sent, or might have sent."""
        name = b"FCALL" if self.is_function else b"EVALSHA"
        return [name, self.name, b"%d" % len(self.keys), *self.keys, *self.args]

    @property
    def seconds(self) -> float:
        return time.monotonic() - self.began_at

    def busy(self) -> RespError:
        """For those who have to wait for its end."""
        kind = "FUNCTION" if self.is_function else "SCRIPT"
        return RespError(f"BUSY Redis is busy running a script. You can only call {kind} KILL or SHUTDOWN NOSAVE.")


@dataclass(slots=True)
class ScriptHost:
    """Gives scripts access to their shard, and describes the client whose command is being executed."""

    run_command: Callable[[list[bytes], Db], Reply]
    db: Db  # database 0
    user: bytes | None = None  # whose ACL rules apply; None for an unrestricted user
    clustered: bool = False  # whether the client uses the cluster view, so that the rules of Redis Cluster apply


class Script:
    """One that is being run. `refusal` speaks against writes, until there was one. `slots`: of the keys that it has
    named, if there may be only one."""

    def __init__(
        self,
        host: ScriptHost,
        surroundings: Surroundings,
        running: Running,
        db: Db,
        refusal: Refusal | None,
        *,
        reads: bool,
    ) -> None:
        self._host = host
        self._running = running
        self._db = db
        self._refusal = refusal
        self._reads = reads
        self.slots: set[int] | None = None
        self._clustered = host.clustered
        self._user = host.user
        self._suspender = db.suspender
        self._is_free = self._user is None and refusal is None and not reads  # to call what it likes
        self._plain = _plain() if self._is_free else frozenset()
        self._surroundings = surroundings
        self._renamed = surroundings.renamed
        self._run_command = host.run_command

    def check(self) -> None:
        """Others may go on, if it is time for that. Raises `Ended` if one of them has killed it."""
        self._suspender.check()
        running = self._running
        if running.is_killed:
            kind = "FUNCTION" if running.is_function else "SCRIPT"
            raise Ended(RespError(f"ERR Error running script: Script killed by user with {kind} KILL."))

    def call(self, words: list[bytes]) -> Reply:
        if self._renamed:
            self._restore_name(words)
        surroundings, written = self._surroundings, words[0]
        words[0] = written.upper()
        spec = COMMANDS.get(words[0])
        try:
            if spec is None or spec not in self._plain or not spec.arity_ok(len(words)):
                spec = self._permitted(words)
            keys = spec_keys(spec, words)
            check_keys(keys)
            if not surroundings.has(keys):
                raise _not_local()
            if self._clustered:
                self._keep_to_slot(keys)
        except RespError as refusal:
            surroundings.failed(spec, refusal, ran=False)
            return refusal.with_traceback(None)
        began_at = time.perf_counter()
        try:
            reply = self._run(spec, words) if spec.kind == "server" else self._run_command(words, self._db)
        except RespError as error:
            reply = error.with_traceback(None)
        seconds = time.perf_counter() - began_at
        words[0] = written
        surroundings.called(spec, words, self._db.number, seconds)
        if type(reply) is RespError:
            surroundings.failed(spec, reply, ran=True)
        return reply

    def _restore_name(self, words: list[bytes]) -> None:
        """Undoes `rename-command` in place. A disabled name becomes the empty name, which no command has."""
        words[0] = self._renamed.get(words[0].lower(), words[0])

    def _keep_to_slot(self, keys: Sequence[bytes]) -> None:
        """Raises RespError for keys that a command or a script may not name together in Redis Cluster."""
        slots = set(map(slot_of, keys))
        if len(slots) > 1:
            raise _not_local()
        if self.slots is not None:
            self.slots |= slots
            if len(self.slots) > 1:
                raise errors.generic("Script attempted to access keys that do not hash to the same slot")

    def _permitted(self, words: list[bytes]) -> Spec:
        """The command, if the script may call it. Raises RespError."""
        spec = _spec_of(words)
        if "noscript" in spec.flags and not self._surroundings.permits(words):
            raise _not_allowed()
        if "blocking" in spec.flags and _waits(words):
            raise errors.generic(f"{spec.name} command is not allowed with BLOCK option from scripts")
        if not self._is_free or spec.name in SORTS:
            self._permit(spec, words)
        return spec

    def _run(self, spec: Spec, words: list[bytes]) -> Reply:
        """Runs a command about the server. Raises RespError."""
        if spec.name == "select":
            if self._clustered and words[1] != b"0" and self._surroundings.has_one_database():
                raise errors.generic("SELECT is not allowed in cluster mode")
            self._db = self._host.db.database(database(words[1], DATABASES_MAX))
            return OK
        here = _HERE.get(spec.name)
        return self._surroundings.run(spec, words, self._db.when_applied) if here is None else here(words)

    def _permit(self, spec: Spec, words: list[bytes]) -> None:
        """Raises RespError."""
        if self._user is not None or spec.name in SORTS:
            denial = self._surroundings.denial(self._user, spec, words)
            if denial is not None:
                raise denial
        if not spec.is_write and "pubsub" not in spec.flags and spec.name != "pfcount":  # it keeps its count
            return
        if self._reads:
            raise errors.generic("Write commands are not allowed from read-only scripts.")
        if self._refusal is not None and spec.growth >= self._refusal.least:
            raise RespError(self._refusal.error.text)
        if spec.is_write:
            self._refusal = None

    def allows(self, words: list[bytes]) -> bool:
        self._restore_name(words)
        try:
            spec = resolve(words)
        except RespError:
            raise errors.generic("Invalid command passed to redis.acl_check_cmd()") from None
        return self._user is None or self._surroundings.denial(self._user, spec, words) is None


@cache
def _plain() -> frozenset[Spec]:
    """The commands about data that every script may call which is free to call what it likes."""
    special = {"noscript", "blocking"}
    return frozenset(
        spec
        for spec in COMMANDS.values()
        if spec.kind == "data" and not (spec.subcommands or spec.name in SORTS or spec.flags & special)
    )


def _waits(words: list[bytes]) -> bool:
    """Whether an XREAD or XREADGROUP is to wait."""
    options = [word.upper() for word in words]
    return b"BLOCK" in options[: options.index(b"STREAMS") if b"STREAMS" in options else None]


def _spec_of(words: list[bytes]) -> Spec:
    """The command that a script calls. Raises RespError."""
    if words[0] not in COMMANDS and words[0].lower() not in COMMANDS:
        raise errors.generic("Unknown Redis command called from script")
    try:
        return resolve(words)
    except RespError as error:
        unknown = "unknown subcommand" in error.text
        raise errors.generic(
            "Unknown Redis command called from script"
            if unknown
            else "Wrong number of args calling Redis command from script"
        ) from None
