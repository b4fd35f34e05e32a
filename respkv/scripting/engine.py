"""Runs Lua 5.1 scripts as Redis does. A `Host` executes the commands that they call.

A script either finishes with a reply or an error, or is aborted, which it cannot catch: by its `Host`, by the memory
limit, or by an unexpected exception in a call into Python. The caller must discard all effects of an aborted script.

Rules for the boundary between Python and Lua:

- The only Python exception that reaches Lua is `_FAILED`; otherwise scripts could hold Python objects.
- No allocation may fail while lupa converts values, or the process deadlocks. The memory limit is therefore checked
  before values are passed to Lua.
- lupa ties a Lua object to the coroutine that passed it, and crashes if it is used or released after that coroutine was
  collected. No argument may outlive its call, not even in a traceback.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Iterator, Sequence
from functools import cache
from hashlib import sha1
from importlib.resources import files
from typing import Any, Final, NamedTuple, NoReturn, Protocol

import structlog
from lupa import lua51

from respkv.constants.tunables import DEFAULT_TUNABLES, Tunables
from respkv.constants.version import REDIS_VERSION, has_short_doubles, version_number
from respkv.replies import reply_limit
from respkv.replies.reply import ByProtocol, Reply, RespError
from respkv.scripting import Ended
from respkv.scripting.binary import BIT, pack_number, struct_library, unpack_number
from respkv.scripting.bytecode import FEW_ARGUMENTS, can_pass_many_arguments
from respkv.scripting.header import FLAGS, require_name
from respkv.scripting.memory import SMALL_BYTES, Memory, OutOfMemory, string_bytes
from respkv.scripting.values import (
    LuaError,
    error_of,
    error_text,
    integer_of,
    lua_value,
    number_of,
    reply_from,
    reply_of,
    words_of,
)
from respkv.scripting.watchdog import Watchdog

_ARGUMENTS_MAX: Final = 1_000  # per call into Lua, whose stack holds fewer than 8,000; more are passed in tables
_RESULTS_MAX: Final = 7_990  # per call from Lua, for the same reason
_SLICE_ITEMS: Final = 5_000  # the number of items read from a table at a time
_EXCHANGE: Final = "local held return function(new) local old = held held = new return old end"
"""Lua code for a function that stores one value and returns the previous one.

The prelude passes Lua functions to Python through it. Python fetches them on Lua's main thread, so lupa does not tie
them to the coroutine that stored them.
"""
log = structlog.get_logger()

_LOG_LEVELS: Final = range(4)
_LOG_BYTES_MAX: Final = 64 << 10  # of one message of `redis.log`
_SEED_MAX: Final = (1 << 48) - 1
_RANDOM_MAX: Final = (1 << 31) - 1


class Host(Protocol):
    """The callbacks into the server that a running script uses.

    They may raise RespError. Any other exception aborts the script.
    """

    def call(self, words: list[bytes]) -> Reply:
        """Executes a command, given as its name and arguments, and returns its reply, which may be an error."""

    def allows(self, words: list[bytes]) -> bool:
        """Whether ACL allows the script's user to run the command. Raises RespError for an unknown command."""

    def check(self) -> None:
        """Called periodically while the script runs. Any exception aborts the script."""


class Function(NamedTuple):
    """A function that a library has registered. `function` is the Lua object to pass to `ScriptEngine.run`."""

    name: bytes
    function: Any
    description: bytes | None
    flags: frozenset[bytes]


class _Failed(Exception):
    """The exception that Lua sees for every failed call into Python."""


class _CommandError(RespError):
    """An error reply that a command has returned."""


_FAILED: Final = _Failed()


class _Loading:
    """The `Host` that is used while FUNCTION LOAD runs a library's code.

    It rejects all commands, and aborts the load once `now()` exceeds the deadline `until`.
    """

    def __init__(self, now: Callable[[], float], until: float) -> None:
        self._now = now
        self._until = until

    def call(self, words: list[bytes]) -> Reply:
        raise RespError("ERR redis.call/pcall can only be called inside a script invocation")

    def allows(self, words: list[bytes]) -> bool:
        raise RespError("ERR redis.acl_check_cmd can only be called inside a script invocation")

    def check(self) -> None:
        if self._now() > self._until:
            raise Ended(RespError("ERR FUNCTION LOAD timeout"))


def _deny(_object: object, _name: object, _value: object = None) -> NoReturn:
    raise AttributeError


@cache
def _watchdog() -> Watchdog:
    """Returns the watchdog thread that exits the process if Lua hangs. All engines of the process share it."""
    return Watchdog()


def _release_frames(error: BaseException | None) -> None:
    """Drops the tracebacks of `error` and its causes, whose frames hold the arguments of a call."""
    while error is not None:
        error = error.with_traceback(None).__context__


def _no_memory() -> RespError:
    return RespError("ERR not enough memory")


def sha_of(body: bytes) -> bytes:
    """Returns the SHA-1 of a script as 40 lower-case hexadecimal digits."""
    return sha1(body, usedforsecurity=False).hexdigest().encode()


class ScriptEngine:
    """One Lua runtime, limited to `lua_memory_bytes`. `now` returns a time in seconds, for the timeout of `load`.

    Attributes:
        is_exhausted: a script ran out of memory, and more than half of the limit is still in use after garbage
            collection. The owner should replace the engine.
        redis_version: the version that scripts see. It also selects the text of doubles.
    """

    def __init__(
        self, now: Callable[[], float], tunables: Tunables = DEFAULT_TUNABLES, redis_version: str = REDIS_VERSION
    ) -> None:
        self.is_exhausted = False
        self.redis_version = redis_version
        self._short_doubles = has_short_doubles(redis_version)
        self._now = now
        self._tunables = tunables
        self._host: Host
        self._is_interruptible = False  # whether Lua runs a script, as opposed to the engine's own code
        self._protocol = 2
        self._error: tuple[bytes, bool, bool] = b"", False, False
        """The error of the last failed call from Lua: its text, whether the script gets it as a string instead of an
        `{err = ...}` table, and whether it is a command's error reply."""
        self._abort_cause: BaseException | None = None
        self._registered: dict[bytes, Function] | None = None  # by the library that is being loaded
        self._seed = random.getrandbits(48)  # the state of math.random, which is drand48 in Redis
        self._lua = lua51.LuaRuntime(
            encoding=None,
            unpack_returned_tuples=True,
            register_eval=False,
            register_builtins=False,
            attribute_handlers=(_deny, _deny),
            max_memory=0,
        )
        self._memory = Memory(self._lua, tunables.lua_memory_bytes, self._watch_calls)
        self._exchange = self._lua.execute(_EXCHANGE)
        self._watchdog = _watchdog()
        self._calls = self._load_prelude()
        self._run, self._location = self._calls[b"run"], self._calls[b"location"]

    def _watch_calls(self) -> None:
        self._calls[b"watch_calls"]()

    def _load_prelude(self) -> Any:
        table_from, guarded = self._lua.table_from, self._guarded

        def library(functions: dict[bytes, Callable[..., Any]]) -> Any:
            return table_from({name: guarded(function) for name, function in functions.items()})

        redis = {
            b"call": self._call, b"pcall": self._pcall, b"sha1hex": self._sha1hex, b"log": self._log,
            b"setresp": self._setresp, b"set_repl": self._set_repl, b"acl_check_cmd": self._acl_check_cmd,
            b"replicate_commands": lambda *_: True, b"breakpoint": lambda *_: False, b"debug": lambda *_: None,
        }  # fmt: skip
        host = {
            b"version": self.redis_version.encode(),
            b"version_number": version_number(self.redis_version),
            b"tick": self._tick,
            b"last_error": self._last_error,
            b"exchange": self._exchange,
            b"bind": guarded(self._bind),
            b"reply_bytes_max": self._tunables.reply_bytes_max,
            b"element_bytes": reply_limit.ELEMENT_BYTES,
            b"limit_bytes": self._memory.limit_bytes,
            b"few_arguments": FEW_ARGUMENTS,
            b"can_pass_many_arguments": guarded(can_pass_many_arguments),
            b"call_with_table": guarded(self._call_with_table),
            b"pack_number": guarded(pack_number),
            b"unpack_number": guarded(unpack_number),
            b"register": guarded(self._register),
            b"redis": library(redis),
            b"bit": library(BIT),
            b"struct": library(struct_library(self._memory.limit_bytes)),
            b"math": library({b"random": self._math_random, b"randomseed": self._math_randomseed}),
        }
        names = ("prelude", "repeats", "json", "msgpack", "patterns")
        sources = [(files(__package__) / f"{name}.lua").read_bytes() for name in names]
        start = self._lua.eval("function(source, ...) return assert(loadstring(source, '@prelude'))(...) end")
        return start(sources[0], table_from(host), _FAILED, *sources[1:])

    def compile(self, code: bytes) -> Any:
        """Compiles a script into a function for `run`. Raises RespError."""
        self._abort_cause, self._is_interruptible = None, False
        compiled = self._enter(len(code), self._calls[b"compile"], code) if code[:1] != b"\x1b" else _BYTECODE
        if compiled is None or compiled == b"not enough memory":
            self._recover(OutOfMemory())
            compiled = b"not enough memory"
        if type(compiled) is bytes:
            raise error_of(b"ERR Error compiling script (new function): " + compiled)
        self._memory.note_reference()
        return compiled

    def load(self, code: bytes, limit_s: float) -> dict[bytes, Function]:
        """Loads a library within `limit_s` and returns its functions by lower-case name. Raises RespError."""
        functions: dict[bytes, Function] = {}
        self._registered = functions
        self._begin(_Loading(self._now, self._now() + limit_s))
        problem = self._enter(len(code), self._calls[b"load"], code)
        self._registered = None
        cause = self._abort_cause
        if cause is not None:
            self._recover(cause)
            reason = b"not enough memory" if type(cause) is OutOfMemory else b"ERR FUNCTION LOAD timeout"
            problem = b"Error registering functions: " + reason
        if problem is not None:
            raise error_of(b"ERR " + problem)
        if not functions:
            raise RespError("ERR No functions registered")
        return functions

    def _register(self, name: bytes, function: Any, description: bytes | bool, *flags: Any) -> None:
        if self._registered is None:
            raise RespError("ERR redis.register_function can only be called on FUNCTION LOAD command")
        known = {flag.lower() for flag in flags if type(flag) is bytes}
        if len(known) < len(set(flags)) or not known.issubset(FLAGS):
            raise RespError("ERR unknown flag given")
        require_name(name)
        if name.lower() in self._registered:
            raise RespError("ERR Function already exists in the library")
        text = description if type(description) is bytes else None
        self._memory.note_reference()
        self._registered[name.lower()] = Function(name, function, text, frozenset(known))

    def run(self, function: Any, name: bytes, keys: Sequence[bytes], args: Sequence[bytes], host: Host) -> Reply:
        """Runs a compiled script or library function, and returns its reply. Re-raises exceptions of `host`.

        An error reply identifies the script by `name`.
        """
        memory, size = self._memory, sum(map(len, keys)) + sum(map(len, args))
        needs_memory = size > memory.limit_bytes >> 3 or memory.used_bytes() > memory.limit_bytes >> 1
        if needs_memory:
            memory.collect()
            memory.allow_extra(3 * size)
        self._begin(host)
        self._watchdog.transitions += 1
        try:
            if len(keys) + len(args) > _ARGUMENTS_MAX:
                result = self._enter(size, self._run_with_tables, function, keys, args)
            else:
                result = self._enter(size, self._run, function, len(keys), *keys, *args)
        finally:
            self._watchdog.transitions += 1
        try:
            return self._outcome(result, name)
        finally:
            if needs_memory:
                self._recover(None)

    def _run_with_tables(self, function: Any, keys: Sequence[bytes], args: Sequence[bytes]) -> Any:
        return self._run(function, None, self._memory.table_from(keys), self._memory.table_from(args))

    def _begin(self, host: Host) -> None:
        self._host, self._abort_cause, self._protocol = host, None, 2
        self._is_interruptible = True

    def _enter(self, size: int, function: Callable[..., Any], *args: Any) -> Any:
        """Calls `function`, an entry point of the prelude, after checking that `size` bytes of arguments fit in memory.

        If the call is aborted, `_abort_cause` is set and the result is invalid.
        """
        try:
            self._memory.require(size)
            result = function(*args)
            self._memory.require(0)
        except (OutOfMemory, lua51.LuaError):  # the prelude fails only for lack of memory or on an abort
            self._abort_cause = self._abort_cause or OutOfMemory()
            return None
        return result

    def _recover(self, cause: BaseException | None) -> None:
        """Resets the runtime after a script, collects garbage and restores the normal memory limit.

        `cause` is the exception that aborted the script. It is None if the script was not aborted, but the limit had
        been raised to fit its arguments.
        """
        memory = self._memory
        self._abort_cause, self._error = None, (b"", False, False)
        self._is_interruptible = False
        with memory.without_ceiling():
            self._calls[b"reset"]()
        memory.collect()
        memory.allow_extra(0)
        if type(cause) is OutOfMemory:
            self.is_exhausted = not memory.fits(memory.limit_bytes // 2)

    def _outcome(self, result: Any, name: bytes) -> Reply:
        """Converts `result`, which the prelude returned for the script `name`, to a reply.

        If the script was aborted, raises the exception that caused it, or returns an error if it ran out of memory.
        """
        cause = self._abort_cause
        if cause is None:
            return self._reply(result, name) if type(result) is tuple else reply_of(result, self._protocol)
        self._recover(cause)
        if type(cause) is OutOfMemory:
            return _no_memory()
        raise cause

    def _reply(self, result: tuple[Any, ...], name: bytes) -> Reply:
        """Converts the error or table result of the script `name`, which the prelude returns as a tuple, to a reply.

        If the reply would exceed the size limit, raises `Ended`, the exception for a script that the server aborts.
        """
        kind = result[1]
        if kind == b"too large":
            raise Ended(reply_limit.too_large(self._tunables))
        if kind == b"error":
            text, is_counted, source, line = result[2:]
            if source:
                text += b" script: %b, on %b:%d." % (name, source, line)
            return error_of(text, is_counted=is_counted)
        items = self._items(*result[2:]) if kind == b"more" else iter(result)
        reply: Reply = reply_from(next(items), items, self._protocol)
        return reply

    def _items(self, table: Any, count: int) -> Iterator[Any]:
        """Yields the first `count` items of a Lua table, fetching them in batches. The host may suspend or abort the
        script between batches."""
        for first in range(1, count + 1, _SLICE_ITEMS):
            items = self._calls[b"slice"](table, first, min(first + _SLICE_ITEMS - 1, count))
            yield from items if type(items) is tuple else (items,)
            if count > _RESULTS_MAX + _SLICE_ITEMS:
                self._host.check()

    # --- called by Lua

    def _tick(self) -> bool:
        """Checks the memory limit and calls `Host.check`. Returns whether the script must be aborted.

        The prelude's debug hook calls this periodically.
        """
        if self._abort_cause is None and self._is_interruptible:
            self._watchdog.transitions += 1
            try:
                self._memory.require(0)
                self._host.check()
            except BaseException as error:  # noqa: BLE001 - `run` raises it, once Lua is left
                self._abort_cause = error
            self._watchdog.transitions += 1
        return self._abort_cause is not None

    def _last_error(self) -> tuple[bytes, bool, bool] | None:
        """Returns `_error`, the reason why the last call raised `_FAILED`, or None if the script must be aborted."""
        if self._abort_cause is None:
            try:
                self._memory.require(len(self._error[0]))
            except OutOfMemory:
                self._abort_cause = OutOfMemory()
        return self._error if self._abort_cause is None else None

    def _guarded(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Wraps `function` for Lua, so that its result fits into Lua's memory and it raises only `_FAILED`."""
        memory, used_bytes = self._memory, self._memory.used_bytes

        def call(*args: Any) -> Any:
            try:
                if self._abort_cause is None:
                    if used_bytes() > memory.limit_bytes:
                        memory.require(0)
                    result = function(*args)
                    kind = type(result)
                    if kind is tuple or (kind is bytes and len(result) > SMALL_BYTES):
                        self._require_memory_for(result if kind is tuple else (result,))
                    return result
            except BaseException as error:  # noqa: BLE001 - kept for the script, or for `run`
                self._note_failure(error)
            args, result = (), None  # lupa keeps the traceback
            raise _FAILED.with_traceback(None)

        return call

    def _require_memory_for(self, results: tuple[Any, ...]) -> None:
        if len(results) > _RESULTS_MAX:
            raise LuaError("stack overflow (too many results)")
        self._memory.require(string_bytes(results))

    def _note_failure(self, error: BaseException) -> None:
        """Records why a call from Lua failed: in `_error` if the script may catch it, otherwise in `_abort_cause`."""
        if isinstance(error, RespError):
            self._error = error_text(error), False, type(error) is _CommandError
        elif isinstance(error, LuaError):
            self._error = self._call_location() + str(error).encode("utf-8", "surrogateescape"), True, False
        elif isinstance(error, lua51.LuaError):
            self._error = error_text(_no_memory()), False, False
        elif not isinstance(error, _Failed):
            self._abort_cause = self._abort_cause or error
        _release_frames(error)

    def _call_location(self) -> bytes:
        try:
            location: bytes = self._location()
        except lua51.LuaError:  # the stack is full, or the script is being aborted
            return b""
        return location

    def _bind(self) -> Callable[..., Any]:
        """Returns a Python wrapper of the Lua function that the prelude has just stored with `_exchange`.

        Like `pcall`, that function returns true and its results, or false and an error, which the wrapper raises.
        """
        function = self._exchange()
        self._memory.note_reference()

        def call(*args: Any) -> Any:
            result = function(*args)
            if self._abort_cause is not None:
                raise _Failed
            self._memory.require(0)
            if result is True:
                return None
            if result[0]:
                return result[1:] if len(result) > 2 else result[1]
            if result[1] is _FAILED:  # a nested call failed, and its error is already recorded
                raise _Failed
            raise LuaError(
                result[1].decode("utf-8", "surrogateescape") if type(result[1]) is bytes else "unknown error"
            )

        return self._guarded(call)

    def _call_with_table(self, function: Callable[..., Any], table: Any, count: int) -> Any:
        """Calls `function` with the first `count` items of `table` as arguments."""
        return function(*self._items(table, count))

    def _call(self, *args: Any) -> Any:
        watchdog = self._watchdog
        watchdog.transitions += 1  # it must count neither a slow command nor the conversion of a large reply
        try:
            reply: Any = self._host.call(words_of(args, self._short_doubles))
            kind = type(reply)
            if kind is int or kind is bytes:
                return reply
            if kind is ByProtocol:  # it may be an error in only one protocol
                reply = reply.select(self._protocol)
            if type(reply) is RespError:
                raise _CommandError(reply.text)
            return lua_value(self._memory, reply, self._protocol, self._short_doubles)
        finally:
            watchdog.transitions += 1

    def _pcall(self, *args: Any) -> Any:
        self._watchdog.transitions += 1
        try:
            reply = self._host.call(words_of(args, self._short_doubles))
            return lua_value(self._memory, reply, self._protocol, self._short_doubles)
        except RespError as error:
            return self._memory.table_from({b"err": error_text(error)})
        finally:
            self._watchdog.transitions += 1

    def _acl_check_cmd(self, *args: Any) -> bool:
        return self._host.allows(words_of(args, self._short_doubles))

    def _sha1hex(self, *args: Any) -> bytes:
        if len(args) != 1:
            raise RespError("ERR wrong number of arguments")
        text = args[0]
        return sha_of(text if type(text) is bytes else b"%.14g" % text if type(text) in (int, float) else b"")

    def _log(self, *args: Any) -> None:
        if len(args) < 2:
            raise RespError("ERR redis.log() requires two arguments or more.")
        if type(args[0]) not in (int, float):
            raise RespError("ERR First argument must be a number (log level).")
        if not math.isfinite(args[0]) or int(args[0]) not in _LOG_LEVELS:
            raise RespError("ERR Invalid debug level.")
        words = [b"%.14g" % word if type(word) in (int, float) else word for word in args[1:]]
        text = b" ".join(word[:_LOG_BYTES_MAX] for word in words if type(word) is bytes)[:_LOG_BYTES_MAX]
        (log.debug, log.debug, log.info, log.warning)[int(args[0])]("script_says", text=text.decode(errors="replace"))

    def _setresp(self, *args: Any) -> None:
        if len(args) != 1:
            raise RespError("ERR redis.setresp() requires one argument.")
        if args[0] not in (2, 3):
            raise RespError("ERR RESP version must be 2 or 3.")
        self._protocol = int(args[0])

    def _set_repl(self, *args: Any) -> None:
        """Validates the argument of `redis.set_repl`, which has no effect: a script's writes are always replicated."""
        if len(args) != 1:
            raise RespError("ERR redis.set_repl() requires two arguments.")
        if args[0] not in _LOG_LEVELS:
            raise RespError("ERR Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.")

    def _math_random(self, *args: Any) -> float:
        low, high = 1, 1
        if len(args) > 2:
            raise LuaError("wrong number of arguments")
        if args:
            low = integer_of(number_of("random", args, 0)) if len(args) == 2 else 1
            high = integer_of(number_of("random", args, len(args) - 1))
            if low > high:
                raise LuaError(f"bad argument #{len(args)} to 'random' (interval is empty)")
        self._seed = (self._seed * 0x5DEECE66D + 0xB) & _SEED_MAX
        part = (self._seed >> 17) % _RANDOM_MAX / _RANDOM_MAX
        return int(part * (high - low + 1)) + low if args else part

    def _math_randomseed(self, *args: Any) -> None:
        self._seed = (integer_of(number_of("randomseed", args, 0)) << 16 | 0x330E) & _SEED_MAX


_BYTECODE: Final = b"user_script:1: unexpected symbol near 'char(27)'"
