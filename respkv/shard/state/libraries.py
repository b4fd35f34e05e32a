"""The function libraries (FUNCTION LOAD) of one shard.

Their code is stored as records in the shard's storage engine, and compiled on first use.

A library keeps its local variables between calls while its shard has the same leader, unless those variables exhaust
Lua's memory.

An unreadable library fails only the commands that need its code, so a lost one can be replaced or deleted.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final, NamedTuple

from respkv.keyspace.rdb import BadChecksum, BadFormat, dump_libraries, load_libraries
from respkv.keyspace.rdb.stored import dump_stored_libraries
from respkv.keyspace.system import TYPE, library_key
from respkv.replies import errors
from respkv.replies.reply import RespError
from respkv.scripting import has_lua, require_lua
from respkv.scripting.header import require_name, split_header
from respkv.shard.state.settings import MachineSettings
from respkv.storage.errors import Damaged
from respkv.system.clock import Clock

if TYPE_CHECKING:
    from respkv.keyspace.db import Db
    from respkv.scripting.engine import Function, ScriptEngine

LOAD_S: Final = 0.2
BYTES_MAX: Final = 16 << 20
"""The limit on the total code size of a shard's libraries."""


class Library(NamedTuple):
    name: bytes
    code: bytes
    functions: dict[bytes, Function]  # by lower-case name


def _name_of(code: bytes) -> bytes:
    """Returns the library name from the first line of its code. Raises RespError if that line is invalid."""
    header = split_header(code)
    if header is None:
        raise errors.generic("Missing library metadata")
    if not header.engine:
        raise errors.generic("Invalid library metadata")
    names = []
    for option in header.options:
        if option[:5].lower() != b"name=":
            raise errors.generic(f"Invalid metadata value given: {option.decode(errors='replace')}")
        names.append(option[5:])
    if len(names) > 1:
        raise errors.generic("Invalid metadata value, name argument was given multiple times")
    if not names:
        raise errors.generic("Library name was not given")
    require_name(names[0])
    if header.engine.lower() != b"#!lua":
        raise errors.generic(f"Engine '{header.engine[2:].decode(errors='replace')}' not found")
    return names[0]


class Libraries:
    """Loads, stores and caches the function libraries of the shard that `db` belongs to."""

    def __init__(self, db: Db, settings: MachineSettings, clock: Clock) -> None:
        self._db = db
        self._settings = settings
        self._clock = clock
        self._engine: ScriptEngine | None = None
        self._compiled: dict[bytes, Library] = {}  # by code; survives a reload from the records
        self._by_name: dict[bytes, Library] | None = None  # None: reload from the records
        self._functions: dict[bytes, Function] = {}  # of all libraries
        self._unreadable: set[bytes] = set()  # the stored libraries that `_by_name` lacks

    @property
    def by_name(self) -> dict[bytes, Library]:
        """All libraries. Raises `Damaged` if one is unreadable."""
        self._readable()
        for name in sorted(self._unreadable):
            self._db.system_value(library_key(name))
            self.invalidate()  # it has been repaired
        return self._readable()

    def _readable(self) -> dict[bytes, Library]:
        engine = self._engine
        if engine is not None and (engine.is_exhausted or engine.redis_version != self._settings.redis_version):
            # The libraries' local variables hold that memory, and may depend on the version.
            self._engine, self._by_name, self._compiled = None, None, {}
        if self._by_name is None:
            libraries, self._unreadable = {}, set()
            for key in sorted(self._db.system_keys(prefix := library_key(b""))):
                try:
                    libraries[key.removeprefix(prefix)] = self._compile(self._db.system_value(key) or b"")
                except Damaged:  # the engine has reported it to the replica
                    self._unreadable.add(key.removeprefix(prefix))
            self._cache(libraries)
        return self._by_name or {}

    @property
    def functions(self) -> dict[bytes, Function]:
        """The functions of all libraries, by lower-case name."""
        _ = self.by_name
        return self._functions

    def find(self, name: bytes) -> Function | None:
        """Returns the function `name`. Raises `Damaged` if only an unreadable library can have it."""
        self._readable()
        return self._functions.get(name.lower()) or self.functions.get(name.lower())

    @property
    def function_count(self) -> int:
        """The number of functions compiled on this node."""
        return len(self._functions)

    def _cache(self, libraries: dict[bytes, Library]) -> None:
        self._by_name = libraries
        self._compiled = {library.code: library for library in libraries.values()}
        self._functions = {name: each for library in libraries.values() for name, each in library.functions.items()}

    def invalidate(self) -> None:
        """Invalidates the cache after a rollback or a leader change, when the stored libraries may differ from it."""
        self._by_name = None

    @property
    def engine(self) -> ScriptEngine:
        if self._engine is None:
            require_lua()
            from respkv.scripting.engine import ScriptEngine

            self._engine = ScriptEngine(
                self._clock.now, tunables=self._db.tunables, redis_version=self._settings.redis_version
            )
        return self._engine

    def _compile(self, code: bytes) -> Library:
        """Compiles a library, or returns it from the cache. Raises RespError if the code is invalid."""
        known = self._compiled.get(code)
        if known is not None:
            return known
        name, header = _name_of(code), split_header(code)
        assert header is not None
        return Library(name, code, self.engine.load(header.code, LOAD_S))

    def load(self, code: bytes, *, replace: bool) -> bytes:
        """Implements FUNCTION LOAD, and returns the library's name. Raises RespError."""
        name = _name_of(code)
        if not replace and name in self.by_name:
            raise errors.KnownError.LIBRARY_EXISTS.error(f"'{name.decode()}'")
        self._add([code], self._without({name}))
        return name

    def delete(self, name: bytes) -> None:
        """Implements FUNCTION DELETE. Raises RespError if the library does not exist."""
        if name not in self._readable() and name not in self._unreadable:
            raise errors.KnownError.NO_SUCH_LIBRARY.error()
        self._delete({name})

    def flush(self) -> None:
        self._delete({*self._readable(), *self._unreadable})
        self._engine = None

    def dump(self) -> bytes:
        if not has_lua():  # `by_name` compiles the libraries
            return dump_stored_libraries(self._db)
        return dump_libraries(library.code for library in self.by_name.values())

    def restore(self, payload: bytes, policy: bytes) -> None:
        """Implements FUNCTION RESTORE with the policy `flush`, `append` or `replace`. Raises RespError."""
        try:
            codes = load_libraries(payload, BYTES_MAX)
        except BadChecksum:
            raise errors.generic("DUMP payload version or checksum are wrong") from None
        except BadFormat:
            raise errors.generic("failed loading the given functions payload") from None
        names = [_name_of(code) for code in codes]
        for name in names if policy == b"append" else ():
            if name in self.by_name:
                raise errors.KnownError.LIBRARY_EXISTS.error(name.decode())
        unwanted = {*self._readable(), *self._unreadable}.difference(names) if policy == b"flush" else set()
        self._add(codes, {} if policy == b"flush" else self._without(set(names)))
        self._delete(unwanted)

    def _without(self, replaced: set[bytes]) -> dict[bytes, Library]:
        """The libraries with which new ones must not conflict. One lost library must not block replacing another."""
        readable = self._readable()
        libraries = readable if replaced <= {*readable, *self._unreadable} else self.by_name
        return {name: library for name, library in libraries.items() if name not in replaced}

    def _add(self, codes: Iterable[bytes], kept: dict[bytes, Library]) -> None:
        """Stores the libraries whose source is in `codes`, beside those in `kept`.

        Raises RespError for a duplicate function or too much code.
        """
        names = {name for library in kept.values() for name in library.functions}
        found = dict(kept)
        for code in codes:
            library = self._compile(code)
            for name in library.functions:
                if name in names:
                    raise errors.KnownError.FUNCTION_EXISTS.error(name.decode())
                names.add(name)
            found[library.name] = library
        if sum(len(library.code) for library in found.values()) > BYTES_MAX:
            raise RespError(f"ERR all libraries together may have at most {BYTES_MAX} bytes; delete unused ones")
        for name in sorted(found.keys() - kept.keys()):  # even if the cached code is equal: the record may be corrupt
            self._db.written.put(library_key(name), found[name].code, TYPE)
        self._unreadable -= found.keys()
        self._cache(found)

    def _delete(self, names: set[bytes]) -> None:
        for name in sorted(names):
            self._db.written.delete(library_key(name))
        self._cache({name: library for name, library in self._readable().items() if name not in names})
        self._unreadable -= names
