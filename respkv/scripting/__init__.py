"""The Lua engine for scripts and functions. It is independent of shards, clients and the clock.

The package lupa binds Lua 5.1 to Python. The *prelude*, `prelude.lua`, is the Lua half of the engine: it sets up the
scripts' sandbox and provides the entry points that `engine` calls. A *function library* is the code that FUNCTION LOAD
receives.

lupa is optional from Python 3.15 on. A node without it still replicates scripts, libraries and their writes, because
only the node that executes a script compiles it.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from importlib.util import find_spec
from typing import Final

from respkv.replies import errors
from respkv.replies.reply import RespError

_REMEDY: Final = "run pip install 'respkv[lua]', which may need a C compiler, or use Python 3.11 to 3.14"


@cache
def has_lua() -> bool:
    """Whether lupa is installed. This does not import it."""
    return find_spec("lupa") is not None


def require_lua() -> None:
    """Raises RespError if lupa is missing. Call it before importing `engine`."""
    if not has_lua():
        raise errors.generic(f"Lua is not installed on a node (see `respkv status`): {_REMEDY}")


def missing_lua_warning(nodes: Sequence[str]) -> str:
    return (
        f"Lua is not installed on {', '.join(nodes)}, so scripts and functions fail on the shards led there: {_REMEDY};"
        " if you need no scripts, set enable-scripts to no"
    )


class Ended(Exception):
    """The server has aborted a script. `reply` is the error for its client.

    `timing` is for the slow log: the client's command that has ended, and the seconds for which it has run.
    """

    def __init__(self, reply: RespError, timing: tuple[list[bytes], float] | None = None) -> None:
        super().__init__(reply.text)
        self.reply = reply
        self.timing = timing
