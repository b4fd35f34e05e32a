"""Implements `redis.call`: checks which commands and keys a script may use, executes them, and reports their errors."""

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
from respkv.shard.state.restriction import Restriction


class ScriptServer(Protocol):
    """The server functions that scripts need beyond their own shard."""

    @property
    def renamed(self) -> Mapping[bytes, bytes]:
        """Maps each lower-case name set by `rename-command` to the original command, or to b"" if it is disabled."""

    def has(self, keys: Sequence[bytes]) -> bool:
        """Whether all of `keys` belong to this shard."""

    def denial(self, user: bytes | None, spec: Spec, args: list[bytes]) -> RespError | None:
        """Returns the error if `user` may not call this command from a script. None is an unrestricted user."""

    def permits(self, args: list[bytes]) -> bool:
        """Whether scripts may call this command although it has the `noscript` flag."""

    def has_one_database(self) -> bool:
        """Whether the cluster view offers only database 0."""

    def load_on_other_shards(self, body: bytes) -> None:
        """Loads a script on all other shards."""

    def run(self, spec: Spec, args: list[bytes], when_applied: Callable[[Callable[[], None]], None]) -> Reply:
        """Executes a server command, deferring its visible effects with `when_applied`. Raises RespError."""

    def called(self, spec: Spec, args: list[bytes], database: int, seconds: float) -> None:
        """Records a command that a script called, and its duration."""

    def failed(self, spec: Spec | None, error: RespError, *, ran: bool) -> None:
        """Records a failed call. `ran` means that `called` has recorded it too. `spec` is None if unknown."""


class NoServer:
    """The `ScriptServer` of a state machine that runs without a server, as in tests and offline tools."""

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

    def load_on_other_shards(self, body: bytes) -> None:
        """Does nothing, because there are no other shards."""

    def run(self, spec: Spec, args: list[bytes], when_applied: Callable[[Callable[[], None]], None]) -> Reply:
        raise _not_allowed()

    def called(self, spec: Spec, args: list[bytes], database: int, seconds: float) -> None:
        """Does nothing, because there are no statistics."""

    def failed(self, spec: Spec | None, error: RespError, *, ran: bool) -> None:
        """Does nothing, because there are no statistics."""


def _time(_args: list[bytes]) -> Reply:
    return [b"%d" % part for part in divmod(time.time_ns() // 1000, 1_000_000)]


_BUILT_IN: Final[dict[str, Callable[[list[bytes]], Reply]]] = {
    "time": _time,
    "echo": lambda args: args[1],
    "ping": lambda args: args[1] if len(args) > 1 else PONG,
}
"""The server commands that can be answered without a server."""


def _not_allowed() -> RespError:
    return errors.generic("This Redis command is not allowed from script")


def _not_local() -> RespError:
    return errors.generic("Script attempted to access a non local key in a cluster node")


class Running:
    """Describes a running script. While its run is suspended, other clients can inspect and kill it.

    A script that is served as a read, outside a run, is never suspended.
    """

    def __init__(self, name: bytes, keys: Sequence[bytes], args: Sequence[bytes], *, is_function: bool) -> None:
        self.name = name
        self.is_function = is_function
        self.began_at = time.monotonic()
        self.is_killed = False
        self.keys = keys
        self.args = args

    @property
    def command(self) -> list[bytes]:
        """The command that started the script, with EVAL shown as EVALSHA."""
        name = b"FCALL" if self.is_function else b"EVALSHA"
        return [name, self.name, b"%d" % len(self.keys), *self.keys, *self.args]

    @property
    def seconds(self) -> float:
        return time.monotonic() - self.began_at

    def busy(self) -> RespError:
        """Returns the BUSY error for commands that would have to wait for this script."""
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
    """Checks and executes the calls of one script invocation.

    `restriction` applies to the script's writes until one has been allowed. `reads` forbids all writes. `slots` holds
    the slots used so far if the script is limited to one slot, and is None otherwise.
    """

    def __init__(
        self,
        host: ScriptHost,
        script_server: ScriptServer,
        running: Running,
        db: Db,
        restriction: Restriction | None,
        *,
        reads: bool,
    ) -> None:
        self._host = host
        self._running = running
        self._db = db
        self._restriction = restriction
        self._reads = reads
        self.slots: set[int] | None = None
        self._clustered = host.clustered
        self._user = host.user
        self._suspender = db.suspender
        self._is_unrestricted = self._user is None and restriction is None and not reads
        self._plain = _plain() if self._is_unrestricted else frozenset()
        self._script_server = script_server
        self._renamed = script_server.renamed
        self._run_command = host.run_command

    def check(self) -> None:
        """Lets the event loop run if that is due. Raises `Ended` if the script has been killed."""
        self._suspender.check()
        running = self._running
        if running.is_killed:
            kind = "FUNCTION" if running.is_function else "SCRIPT"
            raise Ended(RespError(f"ERR Error running script: Script killed by user with {kind} KILL."))

    def call(self, words: list[bytes]) -> Reply:
        if self._renamed:
            self._restore_name(words)
        script_server, written = self._script_server, words[0]
        words[0] = written.upper()
        spec = COMMANDS.get(words[0])
        try:
            if spec is None or spec not in self._plain or not spec.arity_ok(len(words)):
                spec = self._permitted(words)
            keys = spec_keys(spec, words)
            check_keys(keys)
            if not script_server.has(keys):
                raise _not_local()
            if self._clustered:
                self._require_one_slot(keys)
        except RespError as restriction:
            script_server.failed(spec, restriction, ran=False)
            return restriction.with_traceback(None)
        began_at = time.perf_counter()
        try:
            reply = self._run(spec, words) if spec.kind == "server" else self._run_command(words, self._db)
        except RespError as error:
            reply = error.with_traceback(None)
        seconds = time.perf_counter() - began_at
        words[0] = written
        script_server.called(spec, words, self._db.number, seconds)
        if type(reply) is RespError:
            script_server.failed(spec, reply, ran=True)
        return reply

    def _restore_name(self, words: list[bytes]) -> None:
        """Undoes `rename-command` in place. A disabled name becomes the empty name, which no command has."""
        words[0] = self._renamed.get(words[0].lower(), words[0])

    def _require_one_slot(self, keys: Sequence[bytes]) -> None:
        """Raises RespError if Redis Cluster forbids using these keys together in one command or script."""
        slots = set(map(slot_of, keys))
        if len(slots) > 1:
            raise _not_local()
        if self.slots is not None:
            self.slots |= slots
            if len(self.slots) > 1:
                raise errors.generic("Script attempted to access keys that do not hash to the same slot")

    def _permitted(self, words: list[bytes]) -> Spec:
        """Resolves a command. Raises RespError if the script may not call it."""
        spec = _spec_of(words)
        if "noscript" in spec.flags and not self._script_server.permits(words):
            raise _not_allowed()
        if "blocking" in spec.flags and _has_block_option(words):
            raise errors.generic(f"{spec.name} command is not allowed with BLOCK option from scripts")
        if not self._is_unrestricted or spec.name in SORTS:
            self._permit(spec, words)
        return spec

    def _run(self, spec: Spec, words: list[bytes]) -> Reply:
        """Executes a server command. Raises RespError."""
        if spec.name == "select":
            if self._clustered and words[1] != b"0" and self._script_server.has_one_database():
                raise errors.generic("SELECT is not allowed in cluster mode")
            self._db = self._host.db.database(database(words[1], DATABASES_MAX))
            return OK
        built_in = _BUILT_IN.get(spec.name)
        return self._script_server.run(spec, words, self._db.when_applied) if built_in is None else built_in(words)

    def _permit(self, spec: Spec, words: list[bytes]) -> None:
        """Raises RespError if ACL rules, read-only mode or admission control forbid the command."""
        if self._user is not None or spec.name in SORTS:
            denial = self._script_server.denial(self._user, spec, words)
            if denial is not None:
                raise denial
        if not spec.is_write and "pubsub" not in spec.flags and spec.name != "pfcount":  # PFCOUNT caches its result
            return
        if self._reads:
            raise errors.generic("Write commands are not allowed from read-only scripts.")
        if self._restriction is not None and spec.growth >= self._restriction.least:
            raise RespError(self._restriction.error.text)
        if spec.is_write:
            self._restriction = None

    def allows(self, words: list[bytes]) -> bool:
        self._restore_name(words)
        try:
            spec = resolve(words)
        except RespError:
            raise errors.generic("Invalid command passed to redis.acl_check_cmd()") from None
        return self._user is None or self._script_server.denial(self._user, spec, words) is None


@cache
def _plain() -> frozenset[Spec]:
    """Returns the data commands that an unrestricted script may call without further checks."""
    special = {"noscript", "blocking"}
    return frozenset(
        spec
        for spec in COMMANDS.values()
        if spec.kind == "data" and not (spec.subcommands or spec.name in SORTS or spec.flags & special)
    )


def _has_block_option(words: list[bytes]) -> bool:
    """Whether an XREAD or XREADGROUP has the BLOCK option."""
    options = [word.upper() for word in words]
    return b"BLOCK" in options[: options.index(b"STREAMS") if b"STREAMS" in options else None]


def _spec_of(words: list[bytes]) -> Spec:
    """Resolves the command that a script calls. Raises RespError if it is unknown or has the wrong arity."""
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
