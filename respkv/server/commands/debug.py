"""DEBUG: for tests and for a closer look. Refused unless `enable-debug-command` allows it.

DEBUG DIGEST is the XOR of the digests of this node's shards (`respkv.keyspace.digest`), so it is that of all live keys
here however they are spread over shards; zeros if there are none. Two replicas of a shard that applied the same have
the same DEBUG DIGEST SHARD <n>. Writes that come while it is worked out make it the digest of no single moment.
DEBUG DIGEST-VALUE tells that of single keys, the same for copies.

DEBUG RELOAD and LOADAOF read all that is on the disk, as Redis's do; there is no memory to replace by it.

DEBUG SLEEP holds up the whole node, as in Redis: where there are others, they may elect new leaders meanwhile.
"""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections.abc import Callable, Container, Coroutine, Generator
from typing import Any, TypeVar

import structlog

from respkv import errors
from respkv.cluster.slots import slot_of
from respkv.commands.core.args import at_least, integer
from respkv.commands.core.table import command
from respkv.commands.keys.introspect import string_encoding
from respkv.config.values import memory
from respkv.keyspace import rdb
from respkv.keyspace.collections.applied import Applied
from respkv.keyspace.collections.values import Collection
from respkv.keyspace.db import Db
from respkv.keyspace.digest import digest, digest_of_value
from respkv.keyspace.system import check_keys, prefix_of
from respkv.keyspace.values import STRING
from respkv.reply import OK, BigNumber, Encoded, Reply, RespError, Simple, Verbatim
from respkv.resp.encoder import encode
from respkv.server.clients.batches import InternalBatch
from respkv.server.commands.containers import help_reply
from respkv.server.dispatch.call import LATER, Call, Later
from respkv.shard.protocol.runs import sent_by
from respkv.shard.replica.replica import Replica
from respkv.shard.state.machine import Machine
from respkv.storage.errors import StorageError

log = structlog.get_logger()

T = TypeVar("T")

_PAUSE_S = 0.001
_NEGATIVE = "value is out of range, must be positive"
_AT_ONCE_BYTES = 1 << 20  # of keys that POPULATE makes
_AT_ONCE = 1000

_tasks: set[asyncio.Task[None]] = set()  # the loop itself does not keep them


@command(
    "DEBUG",
    kind="server",
    arity=-2,
    flags="admin loading stale noscript",
    group="server",
    since="1.0.0",
    complexity="That of the subcommand",
    summary="Test this node and look into it",
    doc_flags="syscmd",
)
def debug(call: Call) -> Reply | Later:
    _check_allowed(call)
    known = _SUBCOMMANDS.get(call.args[1].upper())
    if known is None or len(call.args) not in known[0]:
        raise errors.bad_subcommand_syntax(call.args[0], call.args[1])
    return known[1](call)


def _check_allowed(call: Call) -> None:
    who = call.server.config.config.enable_debug_command
    if call.args[1].upper() == b"DIGEST":  # how an operator compares replicas; it changes nothing
        return
    if who == "yes" or (who == "local" and call.connection.is_local):
        return
    raise errors.debug_not_allowed()


def _help(call: Call) -> Reply:
    return help_reply(
        "DEBUG",
        ("DIGEST", "Tell a checksum of the live keys in this node's shards."),
        ("DIGEST SHARD <shard>", "Tell that of one shard, the same on every replica that applied the same."),
        ("DIGEST-VALUE [key ...]", "Tell a checksum of what each key holds, whatever the key is called."),
        ("ERROR <string>", "Answer with <string> as an error, to test how a client takes it."),
        ("LOG <message>", "Write a line to this node's log."),
        ("LOADAOF", "Do the same as RELOAD."),
        ("OBJECT <key>", "Describe the record of <key> in this node's replica."),
        ("PAUSE-CRON <0|1>", ("Stop what is done by the clock to keys and to what clients cache: expiry and\n"
                              "eviction. What nodes do for each other goes on.")),
        ("POPULATE <count> [<prefix> [<size>]]", "Make strings called <prefix>:0 and so on, if there are none."),
        ("PROTOCOL <type>", ("Answer with a sample of a type: string, integer, double, bignum, null, array, set,\n"
                             "map, attrib, push, verbatim, true or false.")),
        ("QUICKLIST-PACKED-THRESHOLD <size>", "Accepted, and changes nothing: lists have no nodes of Redis's kind."),
        ("RELOAD [option ...]", ("Read and verify every record of the data files. There is nothing else to reload:\n"
                                "what is served is what the files hold. Options are accepted and change nothing.")),
        ("SEGFAULT", "End this process at once, to test what follows."),
        ("SET-ACTIVE-EXPIRE <0|1>", ("Choose whether expired keys are removed before somebody asks for them, in the\n"
                                    "shards that this node leads.")),
        ("SET-DISABLE-DENY-SCRIPTS <0|1>", ("Choose whether scripts may call DEBUG ERROR, LOG, PROTOCOL and SLEEP, in\n"
                                           "the shards that this node leads.")),
        ("SLEEP <seconds>", "Hold up this node for some seconds, or parts of one."),
    )  # fmt: skip


def _sleep(call: Call) -> Reply:
    try:
        seconds = float(call.args[2])
    except ValueError:
        seconds = 0.0  # as Redis's strtod
    if seconds > 0:
        time.sleep(seconds)
    return OK


def _set_active_expire(call: Call) -> Reply:
    active = call.args[2] != b"0"
    for replica in call.server.replicas:
        replica.proposer.expires_actively = active
    return OK


def _pause_cron(call: Call) -> Reply:
    call.server.cron_paused = call.args[2] != b"0"
    return OK


def _let_scripts_debug(call: Call) -> Reply:
    call.server.scripts_may_debug = call.args[2] != b"0"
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


def _populate(call: Call) -> Later:
    count, *rest = call.args[2:]
    prefix, value_bytes = rest[0] if rest else b"key", at_least(0, rest[1], _NEGATIVE) if rest[1:] else 0
    return _start(call, _make(call, at_least(0, count, _NEGATIVE), prefix, value_bytes), "the keys are not all made")


async def _make(call: Call, count: int, prefix: bytes, value_bytes: int) -> Reply:
    """Sets `prefix:0` and so on in the client's database, unless there are such keys; `value_bytes` 0: as it comes."""
    at_once = max(1, min(_AT_ONCE, _AT_ONCE_BYTES // max(1, value_bytes)))
    for first in range(0, count, at_once):
        under_way = InternalBatch()
        for number in range(first, min(first + at_once, count)):
            key, value = b"%b:%d" % (prefix, number), b"value:%d" % number
            if value_bytes:
                value = value[:value_bytes].ljust(value_bytes, b"\0")
            command = sent_by(call.session.database, b"", [b"SETNX", key, value])
            call.server.router.proposer_of(key).write(under_way, number, command)
        await under_way.completed
        for reply in under_way.replies.values():
            if isinstance(reply, RespError):
                return reply
    return OK


def _segfault(call: Call) -> Reply | Later:
    os.kill(os.getpid(), signal.SIGSEGV)
    return LATER


def _digest_command(call: Call) -> Later:
    replicas = call.server.replicas
    if len(call.args) == 4:
        if call.args[2].upper() != b"SHARD":
            raise errors.bad_subcommand_syntax(call.args[0], call.args[1])
        replicas = [call.server.replica(integer(call.args[3]))]
    return _start(call, _digest(replicas), "the digest could not be worked out")


def _digest_values(call: Call) -> Later:
    return _start(call, _digests_of(_places(call, call.args[2:])), "the key cannot be read")


def _reload(call: Call) -> Later:
    return _start(call, _verify(call.server.replicas), "Error trying to load the data files")


def _start(call: Call, work: Coroutine[Any, Any, Reply], failure: str) -> Later:
    """Answers with what `work` returns; damage and a state that is replaced meanwhile are errors for the client."""

    async def run(answer: Callable[[Reply], None]) -> None:
        try:
            reply = await work
        except (StorageError, ValueError, OSError) as error:
            answer(errors.generic(f"{failure}: {error}"))
        except asyncio.CancelledError:
            answer(errors.generic("the node stops"))
            raise
        else:
            answer(reply)

    task = asyncio.get_running_loop().create_task(run(call.later_exclusive()))
    _tasks.add(task)
    task.add_done_callback(_tasks.discard)
    return LATER


async def _verify(replicas: list[Replica]) -> Reply:
    """Reads every live record, those of the newest file included."""
    await _digest(replicas)
    return OK


async def _digest(replicas: list[Replica]) -> Reply:
    total = 0
    for replica in replicas:
        set_clock(replica.machine)
        total ^= int.from_bytes((await _in_slices(digest(replica.machine.db))).value, "big")
    return Simple(b"%040x" % total)


async def _digests_of(places: list[tuple[bytes, Machine]]) -> Reply:
    return [Simple((await _in_slices(digest_of_value(machine.db, key))).hex().encode()) for key, machine in places]


async def _in_slices(slices: Generator[None, None, T]) -> T:
    while True:
        try:
            next(slices)
        except StopIteration as end:
            found: T = end.value
            return found
        await asyncio.sleep(_PAUSE_S)


def set_clock(machine: Machine) -> None:
    """Makes `machine.db` see expiry as a reader does at this moment."""
    machine.read([b"DBSIZE"])


def _places(call: Call, keys: list[bytes]) -> list[tuple[bytes, Machine]]:
    """How each of `keys` is stored, and the machine of its shard, with the clock of a reader."""
    check_keys(keys)
    found = []
    for key in keys:
        machine = call.server.router.proposer_of(key).machine
        if machine is None:
            raise RespError(f"ERR this node holds no replica of the shard of this key (slot {slot_of(key)})")
        set_clock(machine)
        found.append((prefix_of(call.session.database) + key, machine))
    return found


def _object(call: Call) -> Reply:
    ((key, machine),) = _places(call, call.args[2:])
    if key not in machine.engine:
        raise errors.no_such_key()
    db, idle_s, now_ms = machine.db, machine.db.idle_ms(key) // 1000, machine.db.now_ms
    db.now_ms = 0  # what has expired is described, too, as long as it is there
    try:
        return _describe(db, key, Applied(machine.engine).find(key), idle_s)
    finally:
        db.now_ms = now_ms


def _describe(db: Db, key: bytes, collection: Collection | None, idle_s: int) -> Reply:
    value = db.string(key) if collection is None else None
    if collection is not None and db.exists(key):
        encoding, written = db.encodings.of(collection), rdb.dump(collection.type, collection.content())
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

# What RESP3 has and no command answers with.
_ENCODED = {
    b"attrib": _ATTRIBUTE + encode(_AFTER_ATTRIBUTE, 3),
    b"push": _PUSH + encode(_AFTER_PUSH, 3),
}
_NAMES = "string|integer|double|bignum|null|array|set|map|attrib|push|verbatim|true|false"


def _protocol(call: Call) -> Reply:
    """A reply of each type that the protocol has, for tests of clients; as Redis answers it."""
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


# Name to the numbers of arguments that it takes, and what does it.
_SUBCOMMANDS: dict[bytes, tuple[Container[int], Callable[[Call], Reply | Later]]] = {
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
    b"SET-DISABLE-DENY-SCRIPTS": ((3,), _let_scripts_debug),
    b"SLEEP": ((3,), _sleep),
}
