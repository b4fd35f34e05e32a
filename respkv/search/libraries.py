"""Imports the search libraries, which takes hundreds of milliseconds. A node without an index never does.

They get a trial import first (`respkv.system.imports`). A failure lasts until the process ends, because a partly
imported extension module cannot be imported again.
"""

from __future__ import annotations

import sys
import traceback
from collections.abc import Iterable
from importlib import import_module
from importlib.util import find_spec
from typing import Final, NamedTuple

from respkv.replies import errors
from respkv.replies.reply import RespError
from respkv.search.schema import Definition, VectorField
from respkv.system.imports import IMPORT_LOCK, trial_import

MODULES: Final = ("respkv.search.aggregate", "respkv.search.searching", "respkv.search.hybrid", "respkv.search.indexer")


class _Group(NamedTuple):
    """Modules that are imported together, and the compiled libraries that they add."""

    modules: tuple[str, ...]
    libraries: tuple[str, ...]


_BASE: Final = _Group(MODULES, ("numpy", "pyroaring", "Stemmer"))
_VECTORS: Final = _Group(("respkv.search.index.vectors.hnsw",), ("usearch",))
_PACKAGES: Final = {"Stemmer": "PyStemmer"}
_CAUSE_LENGTH_MAX: Final = 300

_failures: dict[_Group, str] = {}


def has_usearch() -> bool:
    """Whether the extra `search` is installed. This does not import it."""
    return find_spec("usearch") is not None


def are_loaded(definitions: Iterable[Definition]) -> bool:
    """Whether creating and querying indexes of `definitions` imports nothing, which is also true after a failure."""
    if not IMPORT_LOCK.acquire(blocking=False):
        return False
    try:
        return _BASE in _failures or (_was_tried(_BASE) and (_was_tried(_VECTORS) or not _have_vectors(definitions)))
    finally:
        IMPORT_LOCK.release()


def load(definitions: Iterable[Definition]) -> None:
    """Makes `are_loaded` true, and compiles the grammars of queries. It may run in any thread."""
    with IMPORT_LOCK:
        if _import(_BASE):
            return
        if _have_vectors(definitions):
            _import(_VECTORS)
        for dialect in (1, 2):
            sys.modules[MODULES[0]].parse((b"FT.AGGREGATE index word FILTER 1 DIALECT %d" % dialect).split())


def require() -> None:
    """Imports `MODULES`, or raises RespError. Call it before importing any module that uses a search library."""
    if reason := _import(_BASE):
        raise _unavailable("search", reason)


def load_vectors() -> bool:
    """Imports the vector indexes, and returns whether they can be used."""
    return not _import(_VECTORS)


def vectors_unavailable() -> RespError:
    """The error for a vector query after `load_vectors` has failed."""
    return _unavailable("vector search", _failures[_VECTORS])


def failure(definitions: Iterable[Definition] | None = None) -> str:
    """The cause and the remedy if a library that `definitions` need has failed to load, and otherwise "".

    Without `definitions`, it covers the libraries that every index needs. It imports nothing.
    """
    if _BASE in _failures:
        return _failures[_BASE] if definitions is None or any(definitions) else ""
    return _failures[_VECTORS] if _VECTORS in _failures and _have_vectors(definitions or ()) else ""


def _unavailable(feature: str, reason: str) -> RespError:
    return errors.generic(f"{feature} is unavailable on a node (see `respkv status`), because {reason}")


def _have_vectors(definitions: Iterable[Definition]) -> bool:
    return any(isinstance(field, VectorField) for definition in definitions for field in definition.fields)


def _was_tried(group: _Group) -> bool:
    return group in _failures or all(map(sys.modules.__contains__, group.modules))


def _import(group: _Group) -> str:
    """Imports a group unless that has been tried. Returns why it has failed, or ""."""
    with IMPORT_LOCK:
        if not _was_tried(group) and (reason := _import_in_child(group) or _import_here(group)):
            import structlog  # slow to import, and most tools have no log

            _failures[group] = f"{reason} and restart the node"
            structlog.get_logger().error("search_library_failed", reason=_failures[group])
        return _failures.get(group, "")


def _import_in_child(group: _Group) -> str:
    """Returns the cause and the remedy if importing a library of `group` ends or hangs a process.

    An exception is left for `_import_here` to report, and a node that may not start processes can still search.
    """
    failed = trial_import(group.libraries)
    return _describe(failed.fatal_library, failed.cause) if failed and failed.fatal_library else ""


def _import_here(group: _Group) -> str:
    """Returns the cause and the remedy if an import raises an exception."""
    try:
        if group is _VECTORS and not has_usearch():
            return "usearch is not installed: run `pip install 'respkv[search]'`"
        for name in group.modules:
            import_module(name)
    except KeyboardInterrupt:
        raise
    except BaseException as error:  # noqa: BLE001 - a library may also call `sys.exit`
        return _describe(_library_of(error), f"{type(error).__name__}: {error}")
    return ""


def _library_of(error: BaseException) -> str:
    """The first third-party package in the traceback of a failed import, or else respkv."""
    modules = [frame.f_globals.get("__name__") for frame, _ in traceback.walk_tb(error.__traceback__)]
    modules.append(error.name if isinstance(error, ImportError) else None)
    packages = (name.partition(".")[0] for name in modules if name)
    return next((name for name in packages if name != "respkv" and name not in sys.stdlib_module_names), "respkv")


def _describe(library: str, cause: str) -> str:
    cause = " ".join(cause.replace("=", " ").split())  # clients would parse an INFO value with `=` as a map
    if len(cause) > _CAUSE_LENGTH_MAX:  # numpy puts the original error after a page of advice
        cause = f"{cause[: _CAUSE_LENGTH_MAX // 2]} ... {cause[-_CAUSE_LENGTH_MAX // 2 :]}"
    hint = " (without x86-64-v2: pip install 'numpy<2.4')" if library == "numpy" else ""
    name = _PACKAGES.get(library, library)
    return f"{name} cannot be loaded ({cause}): install a build that works on this system and CPU{hint}"
