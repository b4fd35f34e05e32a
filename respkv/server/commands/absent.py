"""Commands for Redis features that respkv does not have.

Each either replies as Redis does when the feature is unused, or returns an error that names the alternative. This is
enough for tools that only probe, for example with REPLICAOF NO ONE.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from respkv.commands.core.table import KeySpec, command
from respkv.replies import errors
from respkv.replies.reply import OK, Reply, RespError, Verbatim
from respkv.server.dispatch.call import Call
from respkv.server.dispatch.debugger import no_debugger
from respkv.server.identity.reported_version import ReportedVersion
from respkv.server.routing import SlotRouter

_RAFT = "respkv replicates each shard with Raft (`respkv shard replicas N` sets the number of replicas)"
_IMPORT = "`respkv import redis://HOST:PORT` copies another server's data and follows its changes"
_EXPORT = "`respkv export FILE` writes an RDB file"


def _name(word: bytes) -> str:
    """Returns a command or subcommand name in upper case, for an error message."""
    return word.decode().upper()


# --- Redis replication ---

_PRIMARY = "(args: (host-port: host port:integer) | (no-one: NO ONE))"

_replication = partial(command, kind="server", group="server")


@_replication(
    "REPLICAOF",
    arity=3,
    flags="admin noscript stale no_async_loading",
    since="5.0.0",
    summary="Accept only `NO ONE`: shards are replicated by Raft",
    syntax=_PRIMARY,
)
@_replication(
    "SLAVEOF",
    arity=3,
    flags="admin noscript stale no_async_loading",
    since="1.0.0",
    summary="Accept only `NO ONE`: shards are replicated by Raft",
    syntax=_PRIMARY,
    deprecated="5.0.0 `REPLICAOF`",
)
def replicaof(call: Call) -> Reply:
    """Accepts only NO ONE, which changes nothing because every node already reports itself as a master."""
    if call.session.cluster_view:
        raise errors.generic("REPLICAOF not allowed in cluster mode.")
    if (call.args[1].lower(), call.args[2].lower()) == (b"no", b"one"):
        return OK
    raise errors.generic(f"{_name(call.args[0])} is not supported: {_RAFT}; {_IMPORT}")


@_replication(
    "PSYNC",
    arity=-3,
    flags="admin noscript no_async_loading no_multi",
    since="2.8.0",
    summary="Refused: shards are replicated by Raft",
    complexity="",
    syntax="replicationid offset:integer",
)
def psync(call: Call) -> Reply:
    raise replica_refused(call, "NOMASTERLINK")  # a replica then retries once a second, but after ERR at once


def replica_refused(call: Call, code: str = "ERR") -> RespError:
    """Returns the error for a command of a Redis replica."""
    return RespError(f"{code} {_name(call.args[0])} is not supported: {_RAFT}; {_EXPORT}")


def _migrate_keys(args: Sequence[bytes]) -> list[bytes]:
    """Returns MIGRATE's keys: the key argument, or those after KEYS if it is empty. Returns none if both are given."""
    at = 6
    while at < len(args):
        word = args[at].upper()
        if word == b"KEYS":
            return [] if args[3] else list(args[at + 1 :])
        at += 1 + {b"AUTH": 1, b"AUTH2": 2}.get(word, 0)
    return [args[3]]


@command(
    "MIGRATE",
    kind="server",
    arity=-6,
    flags="write movablekeys",
    keys=(3, 3, 1),
    group="generic",
    since="2.6.0",
    key_specs=(
        KeySpec(3, 0, 1, ("RW", "access", "delete")),
        KeySpec(-2, -1, 1, ("RW", "access", "delete", "incomplete"), keyword="KEYS"),
    ),
    keys_of=_migrate_keys,
    categories="dangerous",
    tips="nondeterministic_output",
    summary="Refused: use `DUMP` and `PTTL` here and `RESTORE` on the target",
    complexity="O(N)",
    syntax="host port (key_or_empty_string: key | empty_string=) destination-db:integer timeout:integer "
    "[COPY@3.0.0] [REPLACE@3.0.0] [authentication: [AUTH password]@4.0.7 | "
    "[AUTH2 (username_password: username password)]@6.0.0] [KEYS key#1...]@3.0.6",
    history=("3.0.0 Takes `COPY` and `REPLACE`", "3.0.6 Takes `KEYS`", "4.0.7 Takes `AUTH`", "6.0.0 Takes `AUTH2`"),
)
def migrate(call: Call) -> Reply:
    raise errors.generic(
        "MIGRATE is not supported: nodes connect only to each other; read the key here with DUMP and PTTL, write "
        "it to the target with RESTORE, and delete it here"
    )


# --- the script debugger ---


@command(
    "SCRIPT|DEBUG",
    kind="server",
    arity=3,
    flags="noscript",
    group="scripting",
    since="3.2.0",
    summary="Accept only `NO`: there is no debugger",
    syntax="(mode: YES | SYNC | NO)",
)
def script_debug(call: Call) -> Reply:
    mode = call.args[2].lower()
    if mode == b"no":
        call.session.expects_debugger = False
        call.connection.update_slow_path()
        return OK
    if mode in (b"yes", b"sync"):
        raise no_debugger()
    raise errors.generic("Use SCRIPT DEBUG YES/SYNC/NO")


# --- LOLWUT ---

_COLUMNS = 64
_SHADES = "░▒▓█"


@command(
    "LOLWUT",
    kind="server",
    arity=-1,
    flags="readonly fast",
    group="server",
    since="5.0.0",
    summary="Draw the slots, shaded by shard",
    complexity="",
    syntax="[VERSION version:integer]",
)
def lolwut(call: Call, router: SlotRouter, version: ReportedVersion) -> Reply:
    """Draws the 16384 hash slots from left to right and top to bottom, shaded by shard."""
    slots = router.topology.slots
    step = len(slots) // (_COLUMNS * 16)
    shades = [_SHADES[shard % len(_SHADES)] for shard in slots[::step]]
    rows = ["".join(shades[at : at + _COLUMNS]) for at in range(0, len(shades), _COLUMNS)]
    return Verbatim(("\n".join(rows) + f"\n\nRedis ver. {version.current}\n").encode())
