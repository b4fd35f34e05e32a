"""Runs scripts in Lua 5.1 as Redis does: what they see is in `prelude.lua`, and what they call comes from the caller.

A script ends by itself, with a reply or an error, or is ended: by its `Host`, or because what it called has failed.
Then nothing that it has done may remain.

How Python and Lua meet:
- The only Python exception that reaches Lua is `_FAILED`; otherwise scripts could hold Python objects.
- No allocation may fail while lupa converts values: see `respkv.scripting.memory`.
- lupa ties a Lua object to the coroutine that passed it, and crashes if it is used or released after that coroutine
  was collected. No argument may outlive its call, not even in a traceback.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Sequence
from functools import cache
from hashlib import sha1
from importlib.resources import files
from typing import Any, Final, NamedTuple, NoReturn, Protocol

import structlog
from lupa import lua51

from respkv import REDIS_VERSION, reply_limit
from respkv.reply import Reply, RespError
from respkv.scripting import Ended
from respkv.scripting.binary import BIT, STRUCT, pack_number, unpack_number
from respkv.scripting.header import FLAGS, require_name
from respkv.scripting.memory import LIMIT_BYTES, SMALL_BYTES, Memory, OutOfMemory, string_bytes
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

_ARGUMENTS_MAX: Final = 1_000  # of a call to Lua, whose stack has no room for 8,000; more come in tables
_RESULTS_MAX: Final = 7_990  # of a call from Lua, for the same reason
_SLICE_ITEMS: Final = 5_000  # read from a table at a time
_EXCHANGE: Final = "local held return function(new) local old = held held = new return old end"
"""Holds one value. Python gets a function from it on Lua's main thread, whichever coroutine has put it there."""
log = structlog.get_logger()

_LOG_LEVELS: Final = range(4)
_SEED_MAX: Final = (1 << 48) - 1
_RANDOM_MAX: Final = (1 << 31) - 1


class Host(Protocol):
    """What a script can reach. Errors that are raised here end it, except RespError."""

    def call(self, words: list[bytes]) -> Reply:
        """Runs a command, and returns its error if there is one."""

    def allows(self, words: list[bytes]) -> bool:
        """Whether the script's user may run the command. Raises RespError if there is none such."""

    def check(self) -> None:
        """Called now and then. What it raises ends the script."""


class Function(NamedTuple):
    """One of a library. `function` is for `Engine.run`; `description` may be None."""

    name: bytes
    function: Any
    description: bytes | None
    flags: frozenset[bytes]


class _Failed(Exception):
    """What Lua sees of every error of a call."""


class _CommandError(RespError):
    """The error with which a command has answered."""


_FAILED: Final = _Failed()


class _Loading:
    """While a library is loaded nothing can be called. That may take until `until`, by the clock `now`."""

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
    """That of this process."""
    return Watchdog()


def _release_frames(error: BaseException | None) -> None:
    """Drops the tracebacks of `error` and its causes, whose frames hold the arguments of a call."""
    while error is not None:
        error = error.with_traceback(None).__context__


def _no_memory() -> RespError:
    return RespError("ERR not enough memory")


def sha_of(body: bytes) -> bytes:
    """The name of a script: 40 lower-case digits."""
    return sha1(body, usedforsecurity=False).hexdigest().encode()


class Engine:
    """One Lua runtime. `now` is a clock in seconds.

    Attributes:
        is_exhausted: a script ran out of memory, and what scripts have retained takes more than half of the limit.
            The owner should replace the engine.
    """

    def __init__(self, now: Callable[[], float], memory_bytes: int = LIMIT_BYTES) -> None:
        self.is_exhausted = False
        self._now = now
        self._host: Host
        self._is_interruptible = False  # whether Lua runs a script, as opposed to the engine's own code
        self._protocol = 2
        self._why: tuple[bytes, bool, bool] = b"", False, False
        """Of the last error: its text, whether it is like Lua's own, and whether a command has answered with it."""
        self._ended: BaseException | None = None
        self._registered: dict[bytes, Function] | None = None  # by the library that is being loaded
        self._seed = random.getrandbits(48)  # of math.random, which is drand48 in Redis
        self._lua = lua51.LuaRuntime(
            encoding=None,
            unpack_returned_tuples=True,
            register_eval=False,
            register_builtins=False,
            attribute_handlers=(_deny, _deny),
            max_memory=0,
        )
        self._memory = Memory(self._lua, memory_bytes)
        self._exchange = self._lua.execute(_EXCHANGE)
        self._watchdog = _watchdog()
        self._calls = self._load_prelude()
        self._run, self._place = self._calls[b"run"], self._calls[b"place"]
        self._memory.before_large_value = self._calls[b"watch_calls"]

    def _load_prelude(self) -> Any:
        table_from, guarded = self._lua.table_from, self._guarded

        def library(functions: dict[bytes, Callable[..., Any]]) -> Any:
            return table_from({name: guarded(function) for name, function in functions.items()})

        redis = {
            b"call": self._call, b"pcall": self._pcall, b"sha1hex": self._sha1hex, b"log": self._log,
            b"setresp": self._setresp, b"set_repl": self._set_repl, b"acl_check_cmd": self._acl_check_cmd,
            b"replicate_commands": lambda *_: True, b"breakpoint": lambda *_: False, b"debug": lambda *_: None,
        }  # fmt: skip
        major, minor, patch = map(int, REDIS_VERSION.split("."))
        host = {
            b"version": REDIS_VERSION.encode(),
            b"version_number": major << 16 | minor << 8 | patch,
            b"tick": self._tick,
            b"why": self._last_error,
            b"exchange": self._exchange,
            b"bind": guarded(self._bind),
            b"reply_bytes_max": reply_limit.REPLY_BYTES_MAX,
            b"element_bytes": reply_limit.ELEMENT_BYTES,
            b"limit_bytes": self._memory.limit_bytes,
            b"hand_on": guarded(self._hand_on),
            b"pack_number": guarded(pack_number),
            b"unpack_number": guarded(unpack_number),
            b"register": guarded(self._register),
            b"redis": library(redis),
            b"bit": library(BIT),
            b"struct": library(STRUCT),
            b"math": library({b"random": self._math_random, b"randomseed": self._math_randomseed}),
        }
        names = ("prelude", "json", "msgpack", "patterns")
        sources = [(files(__package__) / f"{name}.lua").read_bytes() for name in names]
        start = self._lua.eval("function(source, ...) return assert(loadstring(source, '@prelude'))(...) end")
        return start(sources[0], table_from(host), _FAILED, *sources[1:])

    def compile(self, code: bytes) -> Any:
        """For `run`. Raises RespError."""
        self._ended, self._is_interruptible = None, False
        made = self._enter(len(code), self._calls[b"compile"], code) if code[:1] != b"\x1b" else _BYTECODE
        if made is None or made == b"not enough memory":
            self._recover(OutOfMemory())
            made = b"not enough memory"
        if type(made) is bytes:
            raise error_of(b"ERR Error compiling script (new function): " + made)
        self._memory.note_reference()
        return made

    def load(self, code: bytes, limit_s: float) -> dict[bytes, Function]:
        """The functions of a library, by lower-case name. Raises RespError."""
        functions: dict[bytes, Function] = {}
        self._registered = functions
        self._begin(_Loading(self._now, self._now() + limit_s))
        wrong = self._enter(len(code), self._calls[b"load"], code)
        self._registered = None
        ended = self._ended
        if ended is not None:
            self._recover(ended)
            reason = b"not enough memory" if type(ended) is OutOfMemory else b"ERR FUNCTION LOAD timeout"
            wrong = b"Error registering functions: " + reason
        if wrong is not None:
            raise error_of(b"ERR " + wrong)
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
        """Runs a script. An error of its own is the reply, with its `name`. Raises what `host` raises."""
        memory, size = self._memory, sum(map(len, keys)) + sum(map(len, args))
        needs_room = size > memory.limit_bytes >> 3 or memory.used_bytes() > memory.limit_bytes >> 1
        if needs_room:
            memory.collect()
            memory.allow_extra(3 * size)
        self._begin(host)
        self._watchdog.turns += 1
        try:
            if len(keys) + len(args) > _ARGUMENTS_MAX:
                found = self._enter(size, self._run_with_tables, function, keys, args)
            else:
                found = self._enter(size, self._run, function, len(keys), *keys, *args)
        finally:
            self._watchdog.turns += 1
        try:
            return self._outcome(found, name)
        finally:
            if needs_room:
                self._recover(None)

    def _run_with_tables(self, function: Any, keys: Sequence[bytes], args: Sequence[bytes]) -> Any:
        return self._run(function, None, self._memory.table_from(keys), self._memory.table_from(args))

    def _begin(self, host: Host) -> None:
        self._host, self._ended, self._protocol = host, None, 2
        self._is_interruptible = True

    def _enter(self, size: int, function: Callable[..., Any], *args: Any) -> Any:
        """Calls into the prelude with `size` bytes of arguments. The result is void if `_ended` is set afterwards."""
        try:
            self._memory.require(size)
            found = function(*args)
            self._memory.require(0)
        except (OutOfMemory, lua51.LuaError):  # the prelude only fails for lack of memory, or when a script is ended
            self._ended = self._ended or OutOfMemory()
            return None
        return found

    def _recover(self, ended: BaseException | None) -> None:
        """Prepares the runtime for the next script, after one that was `ended` or was allowed extra memory."""
        memory = self._memory
        self._ended, self._why = None, (b"", False, False)
        self._is_interruptible = False
        with memory.without_ceiling():
            self._calls[b"reset"]()
        memory.collect()
        memory.allow_extra(0)
        if type(ended) is OutOfMemory:
            self.is_exhausted = not memory.fits(memory.limit_bytes // 2)

    def _outcome(self, found: Any, name: bytes) -> Reply:
        """The reply of a script for which the prelude's `run` has returned `found`. Raises what has ended it."""
        ended = self._ended
        if ended is None:
            return self._reply(found, name) if type(found) is tuple else reply_of(found, self._protocol)
        self._recover(ended)
        if type(ended) is OutOfMemory:
            return _no_memory()
        raise ended

    def _reply(self, found: tuple[Any, ...], name: bytes) -> Reply:
        """`reply` in the prelude tells what comes. Raises `Ended` if the reply exceeds the reply size limit."""
        kind = found[1]
        if kind == b"too large":
            raise Ended(reply_limit.too_large())
        if kind == b"error":
            text, is_counted, source, line = found[2:]
            if source:
                text += b" script: %b, on %b:%d." % (name, source, line)
            return error_of(text, is_counted=is_counted)
        reply: Reply = reply_from(self._items(*found[2:]) if kind == b"more" else iter(found), self._protocol)
        return reply

    def _items(self, table: Any, count: int) -> Iterator[Any]:
        """The first `count` items of a table. The host may suspend or end the script between two slices."""
        for first in range(1, count + 1, _SLICE_ITEMS):
            items = self._calls[b"slice"](table, first, min(first + _SLICE_ITEMS - 1, count))
            yield from items if type(items) is tuple else (items,)
            if count > _RESULTS_MAX + _SLICE_ITEMS:
                self._host.check()

    # --- called by Lua

    def _tick(self) -> bool:
        """Called periodically: whether the script must end."""
        if self._ended is None and self._is_interruptible:
            self._watchdog.turns += 1
            try:
                self._memory.require(0)
                self._host.check()
            except BaseException as error:  # noqa: BLE001 - `run` raises it, once Lua is left
                self._ended = error
            self._watchdog.turns += 1
        return self._ended is not None

    def _last_error(self) -> tuple[bytes, bool, bool] | None:
        """Why the last call raised `_FAILED`; None if the script must end."""
        if self._ended is None:
            try:
                self._memory.require(len(self._why[0]))
            except OutOfMemory:
                self._ended = OutOfMemory()
        return self._why if self._ended is None else None

    def _guarded(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """`function` as Lua may call it: its result fits into Lua's memory, and it raises nothing but `_FAILED`."""
        memory, used_bytes = self._memory, self._memory.used_bytes

        def call(*args: Any) -> Any:
            try:
                if self._ended is None:
                    if used_bytes() > memory.limit_bytes:
                        memory.require(0)
                    result = function(*args)
                    kind = type(result)
                    if kind is tuple or (kind is bytes and len(result) > SMALL_BYTES):
                        self._require_room_for(result if kind is tuple else (result,))
                    return result
            except BaseException as error:  # noqa: BLE001 - kept for the script, or for `run`
                self._note_failure(error)
            args, result = (), None  # lupa keeps the traceback
            raise _FAILED.with_traceback(None)

        return call

    def _require_room_for(self, results: tuple[Any, ...]) -> None:
        if len(results) > _RESULTS_MAX:
            raise LuaError("stack overflow (too many results)")
        self._memory.require(string_bytes(results))

    def _note_failure(self, error: BaseException) -> None:
        """Keeps the reason why a call has failed: for the script if it may handle it, otherwise for `run`."""
        if isinstance(error, RespError):
            self._why = error_text(error), False, type(error) is _CommandError
        elif isinstance(error, LuaError):
            self._why = self._place_of_call() + str(error).encode("utf-8", "surrogateescape"), True, False
        elif isinstance(error, lua51.LuaError):
            self._why = error_text(_no_memory()), False, False
        elif not isinstance(error, _Failed):
            self._ended = self._ended or error
        _release_frames(error)

    def _place_of_call(self) -> bytes:
        try:
            place: bytes = self._place()
        except lua51.LuaError:  # the stack is full, or the script is being ended
            return b""
        return place

    def _bind(self) -> Callable[..., Any]:
        """Wraps the prelude's function in `_exchange`, which returns true and its values, or false and an error."""
        function = self._exchange()
        self._memory.note_reference()

        def call(*args: Any) -> Any:
            found = function(*args)
            if self._ended is not None:
                raise _Failed
            self._memory.require(0)
            if found is True:
                return None
            if found[0]:
                return found[1:] if len(found) > 2 else found[1]
            if found[1] is _FAILED:  # of a nested call, whose reason is kept
                raise _Failed
            raise LuaError(found[1].decode("utf-8", "surrogateescape") if type(found[1]) is bytes else "unknown error")

        return self._guarded(call)

    def _hand_on(self, function: Callable[..., Any], table: Any, count: int) -> Any:
        """Calls another one of these with what is in a table."""
        return function(*self._items(table, count))

    def _answer_to(self, args: tuple[Any, ...]) -> Any:
        """The reply to a command. Raises RespError if there is none."""
        self._watchdog.turns += 1  # what is called may take its time
        try:
            return self._host.call(words_of(args))
        finally:
            self._watchdog.turns += 1

    def _call(self, *args: Any) -> Any:
        reply = self._answer_to(args)
        kind = type(reply)
        if kind is int or kind is bytes:
            return reply
        if kind is RespError:
            raise _CommandError(reply.text)
        return self._lua_value(reply)

    def _pcall(self, *args: Any) -> Any:
        try:
            return self._lua_value(self._answer_to(args))
        except RespError as error:
            return self._memory.table_from({b"err": error_text(error)})

    def _lua_value(self, reply: Reply) -> Any:
        self._watchdog.turns += 1  # a large reply takes its time
        try:
            return lua_value(self._memory, reply, self._protocol)
        finally:
            self._watchdog.turns += 1

    def _acl_check_cmd(self, *args: Any) -> bool:
        return self._host.allows(words_of(args))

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
        if int(args[0]) not in _LOG_LEVELS:
            raise RespError("ERR Invalid debug level.")
        words = [b"%.14g" % word if type(word) in (int, float) else word for word in args[1:]]
        text = b" ".join(word for word in words if type(word) is bytes)
        (log.debug, log.debug, log.info, log.warning)[int(args[0])]("script_says", text=text.decode(errors="replace"))

    def _setresp(self, *args: Any) -> None:
        if len(args) != 1:
            raise RespError("ERR redis.setresp() requires one argument.")
        if args[0] not in (2, 3):
            raise RespError("ERR RESP version must be 2 or 3.")
        self._protocol = int(args[0])

    def _set_repl(self, *args: Any) -> None:
        """Checks its argument, and does nothing: replicas get what was written, not commands."""
        if len(args) != 1:
            raise RespError("ERR redis.set_repl() requires two arguments.")
        if args[0] not in _LOG_LEVELS:
            raise RespError("ERR Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.")

    def _math_random(self, *args: Any) -> float:
        least, most = 1, 1
        if len(args) > 2:
            raise LuaError("wrong number of arguments")
        if args:
            least = integer_of(number_of("random", args, 0)) if len(args) == 2 else 1
            most = integer_of(number_of("random", args, len(args) - 1))
            if least > most:
                raise LuaError(f"bad argument #{len(args)} to 'random' (interval is empty)")
        self._seed = (self._seed * 0x5DEECE66D + 0xB) & _SEED_MAX
        part = (self._seed >> 17) % _RANDOM_MAX / _RANDOM_MAX
        return int(part * (most - least + 1)) + least if args else part

    def _math_randomseed(self, *args: Any) -> None:
        self._seed = (integer_of(number_of("randomseed", args, 0)) << 16 | 0x330E) & _SEED_MAX


_BYTECODE: Final = b"user_script:1: unexpected symbol near 'char(27)'"
