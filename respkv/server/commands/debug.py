"""DEBUG: subcommands for tests and diagnosis. All but DIGEST require `enable-debug-command`.

DEBUG DIGEST is the XOR of the digests (content checksums) of this node's shards (`respkv.keyspace.digest`), so it
depends on the live keys but not on how they are sharded. It is all zeros if there are no keys. Two replicas that have
applied the same Raft entries have the same DEBUG DIGEST SHARD <n>. A digest computed during writes does not represent a
single point in time. DEBUG DIGEST-VALUE returns digests of individual values, which do not depend on the key's name.

DEBUG RELOAD and LOADAOF read all data from disk, as in Redis, but have no in-memory copy to replace. DEBUG SLEEP blocks
the whole node, as in Redis, so the other nodes may elect new leaders meanwhile.
"""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections.abc import Callable, Container, Coroutine, Generator
from typing import Any, TypeVar

import structlog

from respkv.commands.core.args import at_least, integer
from respkv.commands.core.table import command
from respkv.commands.keys.introspect import string_encoding
from respkv.config.live import Live
from respkv.config.values import memory
from respkv.keyspace import rdb
from respkv.keyspace.collections.applied import Applied
from respkv.keyspace.collections.values import Collection
from respkv.keyspace.db import Db
from respkv.keyspace.digest import digest, digest_of_value
from respkv.keyspace.hash_slot import slot_of
from respkv.keyspace.system import check_keys, prefix_of
from respkv.keyspace.values import STRING, VALUE_BYTES_MAX
from respkv.replies import errors
from respkv.replies.reply import OK, BigNumber, Encoded, Reply, RespError, Simple, Verbatim
from respkv.resp.encoder import encode
from respkv.server.commands.containers import help_reply
from respkv.server.dispatch.call import LATER, Call, Later
from respkv.server.dispatch.debug_flags import DebugFlags
from respkv.server.dispatch.handlers import Handler, Handlers
from respkv.server.dispatch.multi_step import MultiStepCall, Steps, first_error
from respkv.server.replicas.local import LocalReplicas
from respkv.server.routing import SlotRouter
from respkv.shard.pipeline.callers import fetched
from respkv.shard.protocol.runs import sent_by
from respkv.shard.replica.replica import Replica
from respkv.shard.state.machine import Machine
from respkv.storage.errors import StorageError
from respkv.storage.fetching import Fetch

log = structlog.get_logger()

T = TypeVar("T")

_PAUSE_S = 0.001
_NEGATIVE = "value is out of range, must be positive"
_BATCH_BYTES = 1 << 20  # value bytes per batch of POPULATE
_BATCH_KEYS = 1000

_tasks: set[asyncio.Task[None]] = set()  # the event loop holds only weak references to tasks


@command(
    "DEBUG",
    kind="server",
    arity=-2,
    flags="admin loading stale noscript",
    group="server",
    since="1.0.0",
    complexity="Depends on the subcommand",
    routing="inspects_replicas",
    summary="Test and inspect this node",
    doc_flags="syscmd",
)
def debug(call: Call, live: Live, handlers: Handlers) -> Reply | Later:
    _check_allowed(call, live)
    known = _SUBCOMMANDS.get(call.args[1].upper())
    if known is None or len(call.args) not in known[0]:
        raise errors.bad_subcommand_syntax(call.args[0], call.args[1])
    return handlers.invoke(known[1], call)


def _check_allowed(call: Call, live: Live) -> None:
    mode = live.config.enable_debug_command
    if call.args[1].upper() == b"DIGEST":  # read-only, and operators need it to compare replicas
        return
    if mode == "yes" or (mode == "local" and call.connection.is_local):
        return
    raise errors.debug_not_allowed()


def _help(call: Call) -> Reply:
    return help_reply(
        "DEBUG",
        ("DIGEST", "Return a checksum of the live keys in this node's shards."),
        ("DIGEST SHARD <shard>", "Return one shard's checksum, equal on replicas at the same applied index."),
        ("DIGEST-VALUE [key ...]", "Return a checksum of each key's value, independent of its name."),
        ("ERROR <string>", "Return <string> as an error, to test a client's error handling."),
        ("LOG <message>", "Write a line to this node's log."),
        ("LOADAOF", "Do the same as RELOAD."),
        ("OBJECT <key>", "Describe the record of <key> in this node's replica."),
        ("PAUSE-CRON <0|1>", ("Pause the periodic expiry and eviction of keys and of tracked keys.\n"
                              "Replication and other work between nodes continue.")),
        ("POPULATE <count> [<prefix> [<size>]]", "Create the strings <prefix>:0 and so on, skipping existing keys."),
        ("PROTOCOL <type>", ("Return a sample reply of a type: string, integer, double, bignum, null, array, set,\n"
                             "map, attrib, push, verbatim, true or false.")),
        ("QUICKLIST-PACKED-THRESHOLD <size>", "Accepted and ignored: lists are not stored as quicklists."),
        ("RELOAD [option ...]", ("Read and verify every record of the data files. There is nothing else to reload:\n"
                                "data is served from these files. Options are accepted and ignored.")),
        ("SEGFAULT", "Crash this process with SIGSEGV, to test recovery."),
        ("SET-ACTIVE-EXPIRE <0|1>", ("Choose whether expired keys are removed in the background, in the\n"
                                    "shards that this node leads.")),
        ("SET-DISABLE-DENY-SCRIPTS <0|1>", ("Choose whether scripts may call DEBUG ERROR, LOG, PROTOCOL and SLEEP, in\n"
                                           "the shards that this node leads.")),
        ("SLEEP <seconds>", "Block this node for <seconds>, which may be fractional."),
    )  # fmt: skip


def _sleep(call: Call) -> Reply:
    try:
        seconds = float(call.args[2])
    except ValueError:
        seconds = 0.0  # as strtod does in Redis
    if seconds > 0:
        time.sleep(seconds)
    return OK


def _set_active_expire(call: Call, replicas: LocalReplicas) -> Reply:
    active = call.args[2] != b"0"
    for replica in replicas:
        replica.handle.expiry.is_enabled = active
    return OK


def _pause_cron(call: Call, debug_flags: DebugFlags) -> Reply:
    debug_flags.cron_paused = call.args[2] != b"0"
    return OK


def _allow_debug_in_scripts(call: Call, debug_flags: DebugFlags) -> Reply:
    debug_flags.scripts_may_debug = call.args[2] != b"0"
    return OK


def _error(call: Call) -> Reply:
    raise RespError(call.args[2].decode(errors="surrogateescape").replace("\r", " ").replace("\n", " "))


def _log(call: Call) -> Reply:
    log.warning("debug_log", message=errors.quoted(call.args[2], len(call.args[2])))
    return OK


def _packed_threshold(call: Call) -> Reply:
    try:
        memory(0, 1 << 32)(call.args[2].decode(errors="replace"))
    except ValueError:
        raise errors.generic("argument must be a memory value bigger than 1 and smaller than 4gb") from None
    return OK


def _populate(call: MultiStepCall, router: SlotRouter) -> Steps[Reply]:
    """Implements DEBUG POPULATE: creates `count` keys from `prefix:0` on in the client's database, unless they exist.

    Key `prefix:N` gets the value `value:N`, truncated or zero-padded to `value_bytes` unless that is 0.
    """
    rest = call.args[3:]
    prefix, value_bytes = rest[0] if rest else b"key", at_least(0, rest[1], _NEGATIVE) if rest[1:] else 0
    if value_bytes > VALUE_BYTES_MAX:
        raise errors.generic(f"a value may have at most {VALUE_BYTES_MAX} bytes")
    count = at_least(0, call.args[2], _NEGATIVE)
    batch_size = max(1, min(_BATCH_KEYS, _BATCH_BYTES // max(1, value_bytes)))
    for first in range(0, count, batch_size):
        yield from call.begin()
        writes = []
        for number in range(first, min(first + batch_size, count)):
            key, value = b"%b:%d" % (prefix, number), b"value:%d" % number
            if value_bytes:
                value = value[:value_bytes].ljust(value_bytes, b"\0")
            command = sent_by(call.session.database, b"", [b"SETNX", key, value])
            writes.append((router.handle_of(key).write, command))
        if failure := first_error((yield call.gather(writes))):
            return failure
    return OK


def _segfault(call: Call) -> Reply | Later:
    os.kill(os.getpid(), signal.SIGSEGV)
    return LATER


def _digest_command(call: Call, replicas: LocalReplicas) -> Later:
    selected: list[Replica] = replicas
    if len(call.args) == 4:
        if call.args[2].upper() != b"SHARD":
            raise errors.bad_subcommand_syntax(call.args[0], call.args[1])
        selected = [replicas.of(integer(call.args[3]))]
    return _start(call, _digest(selected), "the digest could not be computed")


def _digest_values(call: Call, router: SlotRouter) -> Later:
    return _start(call, _digests_of(_locate_keys(call, router, call.args[2:])), "the key cannot be read")


def _reload(call: Call, replicas: LocalReplicas) -> Later:
    return _start(call, _verify(replicas), "Error trying to load the data files")


def _start(call: Call, work: Coroutine[Any, Any, Reply], failure: str) -> Later:
    """Runs `work` as a task and replies with its result.

    If the data is corrupt, or is replaced by a snapshot or a repair meanwhile, the reply is an error with the text
    `failure`.
    """

    async def run(answer: Callable[[Reply], None]) -> None:
        try:
            reply = await work
        except (StorageError, ValueError, OSError) as error:
            answer(errors.generic(f"{failure}: {error}"))
        except asyncio.CancelledError:
            answer(errors.generic("the node is stopping"))
            raise
        else:
            answer(reply)

    task = asyncio.get_running_loop().create_task(run(call.later_exclusive()))
    _tasks.add(task)
    task.add_done_callback(_tasks.discard)
    return LATER


async def _verify(replicas: list[Replica]) -> Reply:
    """Reads the stored record of every key and verifies its checksum, also in the data file being appended to."""
    await _digest(replicas)
    return OK


async def _digest(replicas: list[Replica]) -> Reply:
    total = 0
    for replica in replicas:
        replica.machine.update_read_time()
        total ^= int.from_bytes((await _in_slices(digest(replica.machine.db))).value, "big")
    return Simple(b"%040x" % total)


async def _digests_of(located: list[tuple[bytes, Machine]]) -> Reply:
    return [Simple((await _in_slices(digest_of_value(machine.db, key))).hex().encode()) for key, machine in located]


async def _in_slices(slices: Generator[Fetch | None, None, T]) -> T:
    while True:
        try:
            fetch = next(slices)
        except StopIteration as end:
            found: T = end.value
            return found
        await (asyncio.sleep(_PAUSE_S) if fetch is None else fetched(fetch))


def _locate_keys(call: Call, router: SlotRouter, keys: list[bytes]) -> list[tuple[bytes, Machine]]:
    """Returns each key as it is stored (prefixed with its database), paired with its shard's local state machine.

    Also updates the time against which those state machines check expiry. Raises RespError if a shard has no replica
    here.
    """
    check_keys(keys)
    found = []
    for key in keys:
        machine = router.handle_of(key).state.reader
        if machine is None:
            raise RespError(f"ERR this node holds no replica of the shard of this key (slot {slot_of(key)})")
        machine.update_read_time()
        found.append((prefix_of(call.session.database) + key, machine))
    return found


def _object(call: Call, router: SlotRouter) -> Reply:
    ((key, machine),) = _locate_keys(call, router, call.args[2:])
    if key not in machine.engine:
        raise errors.no_such_key()
    machine.db.record_all_uses(machine.settings.track_usage)
    db, idle_s, now_ms = machine.db, machine.db.idle_ms(key) // 1000, machine.db.now_ms
    db.now_ms = 0  # also describe a key that has expired but is not yet removed
    try:
        return _describe(db, key, Applied(machine.engine).find(key), idle_s)
    finally:
        db.now_ms = now_ms


def _describe(db: Db, key: bytes, collection: Collection | None, idle_s: int) -> Reply:
    value = db.string(key) if collection is None else None
    if collection is not None and db.exists(key):
        encoding, written = db.encodings.of(collection), rdb.dump(collection.type, collection.exported())
    elif value is not None:
        encoding, written = string_encoding(db, key, value), rdb.dump(STRING, value)
    else:
        raise errors.no_such_key()
    text = (
        f"Value at:0x0 refcount:1 encoding:{encoding} serializedlength:{len(written) - rdb.OVERHEAD_BYTES} "
        f"lru:0 lru_seconds_idle:{idle_s} type:{db.type_of(key)} expire_ms:{db.expire_at_ms(key)}"
    )
    return Simple(text.encode())


_AFTER_ATTRIBUTE = b"Some real reply following the attribute"
_AFTER_PUSH = b"Some real reply following the push reply"
_ATTRIBUTE = b"|1\r\n" + encode(b"key-popularity", 3) + encode([b"key:123", 90], 3)
_PUSH = b">2\r\n" + encode(b"server-cpu-usage", 3) + encode(42, 3)

_TYPES: dict[bytes, Reply] = {
    b"string": b"Hello World",
    b"integer": 12345,
    b"double": 3.141,
    b"bignum": BigNumber(b"1234567999999999999999999999999999999"),
    b"null": None,
    b"array": [0, 1, 2],
    b"set": {0, 1, 2},
    b"map": {0: False, 1: True, 2: False},
    b"verbatim": Verbatim(b"This is a verbatim\nstring"),
    b"true": True,
    b"false": False,
}

# RESP3 types that no other command returns, and that the encoder therefore lacks.
_ENCODED = {
    b"attrib": _ATTRIBUTE + encode(_AFTER_ATTRIBUTE, 3),
    b"push": _PUSH + encode(_AFTER_PUSH, 3),
}
_NAMES = "string|integer|double|bignum|null|array|set|map|attrib|push|verbatim|true|false"


def _protocol(call: Call) -> Reply:
    """Returns the same sample reply of the requested protocol type as Redis, for testing clients."""
    name, version = call.args[2].lower(), call.session.protocol
    if name == b"push" and version == 2:
        raise errors.generic("RESP2 is not supported by this command")
    if name == b"attrib" and version == 2:
        return _AFTER_ATTRIBUTE
    if name in _ENCODED:
        return Encoded(_ENCODED[name])
    if name not in _TYPES:
        raise errors.generic(f"Wrong protocol type name. Please use one of the following: {_NAMES}")
    return _TYPES[name]


# Subcommand -> (allowed argument counts, handler).
_SUBCOMMANDS: dict[bytes, tuple[Container[int], Handler]] = {
    b"DIGEST": ((2, 4), _digest_command),
    b"DIGEST-VALUE": (range(2, 1 << 20), _digest_values),
    b"ERROR": ((3,), _error),
    b"HELP": ((2,), _help),
    b"LOG": ((3,), _log),
    b"LOADAOF": ((2,), _reload),
    b"OBJECT": ((3,), _object),
    b"PAUSE-CRON": ((3,), _pause_cron),
    b"POPULATE": ((3, 4, 5), _populate),
    b"PROTOCOL": ((3,), _protocol),
    b"QUICKLIST-PACKED-THRESHOLD": ((3,), _packed_threshold),
    b"RELOAD": ((2, 3, 4, 5), _reload),
    b"SEGFAULT": ((2,), _segfault),
    b"SET-ACTIVE-EXPIRE": ((3,), _set_active_expire),
    b"SET-DISABLE-DENY-SCRIPTS": ((3,), _allow_debug_in_scripts),
    b"SLEEP": ((3,), _sleep),
}
