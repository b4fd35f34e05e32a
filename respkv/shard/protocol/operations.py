"""What is known of a command before a shard runs it: whether it can, and which keys the command names or looks for.

A shard has operations of its own, too, that no client can name: those here, and others in `respkv.shard.protocol.runs`,
`transaction` and `lines`.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import Final

from respkv.commands.core.access import keys_and_access
from respkv.commands.core.table import COMMANDS, Spec, resolve, spec_keys
from respkv.keyspace.system import SystemRecord, prefix_of
from respkv.reply import RespError
from respkv.shard.protocol import transaction
from respkv.shard.protocol.runs import AS_OP, BY_OP, command_of, database_of
from respkv.shard.protocol.transaction import EXEC_OP, WATCH_OP, transaction_of
from respkv.shard.state import wait_queues
from respkv.shard.state.wait_queues import BLOCK_OP, WITHDRAW_OP

EXPIRE_OP: Final = b"\0expire"
EVICT_OP: Final = b"\0evict"
SWEEP_OP: Final = b"\0sweep"
SYSTEM_OP: Final = b"\0system"
REFUSED_OP: Final = b"\0refused"
"""`REFUSED_OP, error`: in the place of a command that is not to be run again."""
VERSION_DIGITS_MAX: Final = 18
_INSPECTING: Final = frozenset(("exists", "expiretime", "object", "pexpiretime", "pttl", "ttl", "type"))
_WRAPPER_WORDS: Final = {BY_OP: 2, AS_OP: 2, BLOCK_OP: 5}


def system_op(name: bytes, known: int, record: SystemRecord) -> list[bytes]:
    """The command that makes `record` of a system record of version `known`."""
    return [SYSTEM_OP, name, b"%d" % known, b"%d" % record.version, record.content]


def unwrapped(args: list[bytes]) -> list[bytes]:
    """The command inside any `BY_OP`, `AS_OP` and `BLOCK_OP` wrappers."""
    while (words := _WRAPPER_WORDS.get(args[0])) is not None:
        args = args[words:]
    return args


def can_run(args: list[bytes]) -> bool:
    """Whether this is a command that a shard runs."""
    args = command_of(args)[1]
    if not args:
        return False
    spec = COMMANDS.get(args[0])
    if spec is not None:
        return spec.kind == "data" and spec.fn is not None and spec.arity_ok(len(args))
    if args[0] == AS_OP:
        return len(args) > 2 and args[2] != AS_OP and can_run(args[2:])
    if args[0] == REFUSED_OP:
        return len(args) == 2
    if args[0] == EXEC_OP:
        return transaction.is_possible(args, can_run)
    if args[0] in (BLOCK_OP, WITHDRAW_OP):
        return wait_queues.is_possible(args, can_run)
    if args[0] == SYSTEM_OP:
        return len(args) == 5 and all(text.isdigit() and len(text) <= VERSION_DIGITS_MAX for text in args[2:4])
    return args[0] in (EXPIRE_OP, EVICT_OP, SWEEP_OP, WATCH_OP)


def can_read(args: list[bytes]) -> bool:
    """Whether this is a command that reads and does not write."""
    args = command_of(args)[1]
    if not args:
        return False
    if args[0] == EXEC_OP:
        return transaction.is_read(args, can_read)
    if args[0] == WATCH_OP:
        return True
    try:
        spec = resolve(args)
    except RespError:
        return False
    return args[0] in COMMANDS and spec.kind == "data" and spec.is_readonly


def keys_of(args: list[bytes], *, accessed: bool = False) -> Sequence[bytes]:
    """The stored keys that a command names. `accessed`: only those that count as accessed for LRU and LFU."""
    if args[0] == BY_OP:
        prefix = prefix_of(database_of(args[1]))
        return [prefix + key for key in keys_of(args[2:], accessed=accessed)]
    if args[0] == WATCH_OP:
        return args[1:]
    if args[0] == EXEC_OP:
        return [key for command in transaction_of(args).commands for key in keys_of(command, accessed=accessed)]
    try:
        spec = resolve(args)
    except RespError:  # it is the shard's own, or will be refused
        return ()
    return () if accessed and not is_access(spec) else spec_keys(spec, args)


@cache
def is_access(spec: Spec) -> bool:
    """Whether the command counts as an access to its keys for LRU and LFU. Those that only inspect a key do not."""
    return spec.name.partition("|")[0] not in _INSPECTING


@cache
def looks(spec: Spec) -> bool:
    """Whether the command may look for keys at all."""
    reads_sources = any(each.access[0] == "RO" for each in spec.key_specs)
    return spec.is_readonly or bool(spec.subcommands) or reads_sources or spec.name == "bitfield"


def looked_for(spec: Spec, args: list[bytes]) -> Sequence[bytes]:
    """The keys that a command looks for in order to read them, in order, with repetitions: as `keyspace_hits`,
    `keyspace_misses` and the event `keymiss` have it, those that Redis looks up for reading. Commands that answer with
    what they replace count that themselves (`Db.read_string`)."""
    if spec.name == "object":  # its subcommands have the keys; MEMORY looks past all counting
        return keys_of(args)
    if spec.is_readonly:
        return spec_keys(spec, args)
    return [args[at] for at, access in keys_and_access(spec, args) if access[0] == "RO"]
