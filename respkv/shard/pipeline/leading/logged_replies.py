"""Chooses which replies to a forwarded batch the leader writes to the log.

Logged replies survive the loss of the leader's response, but every replica writes them to its journal. So if those of a
batch are large, the ones that a client can read again are *omitted*: the log has `OMITTED_REPLY` in their place. The
forwarding node then waits for the response. Only if that is lost does it use the logged replies, and an omitted read
fails with `-TIMEOUT`. The node does not repeat the read, which could then see later writes of its own client.

| Reply to                                                      | Logged                                              |
| ------------------------------------------------------------- | --------------------------------------------------- |
| A read                                                        | Only if it is short                                 |
| A read whose key a later command of the batch may write       | Up to `entry_replies_bytes_max`, if there is room   |
| A write that keeps the data that it returns, such as LMOVE    | Likewise                                            |
| A pop: any other write, or a read whose key its transaction   | Always. Above that limit the command is rolled back |
| writes later                                                  | and refused (`oversized_pops`).                     |

The commands of a transaction are judged one by one, and a script as a whole. A script, or a command such as FLUSHDB,
may access any key.

A blocking XREAD is the exception: its client's later commands wait for it, so its node does repeat it
(`respkv.server.dispatch.blocking`). Its stream entries are therefore omitted at any size.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from itertools import accumulate, pairwise
from typing import Any, Final, NamedTuple

from respkv.commands.core.table import COMMANDS, resolve, spec_keys
from respkv.commands.pops import keeps_returned_data
from respkv.constants.tunables import Tunables
from respkv.keyspace.system import prefix_of
from respkv.peers import codec
from respkv.replies import errors
from respkv.replies.reply import PairMap, RespError
from respkv.replies.reply_limit import size_of
from respkv.shard.pipeline.batching.batcher import ClientBatch
from respkv.shard.protocol.blocking import BLOCK_OP, PEEK_OP, WITHDRAW_OP, Block
from respkv.shard.protocol.cross_shard import CROSS_OP
from respkv.shard.protocol.entry import OMITTED_REPLY, encode_replies
from respkv.shard.protocol.operations import can_read, keys_of, names_all_keys, uses_only_named_keys
from respkv.shard.protocol.runs import LargePut, Puts, command_of, without_user
from respkv.shard.protocol.transaction import EXEC_OP, WATCH_OP, Transaction, transaction_of
from respkv.shard.state.executor import Result
from respkv.shard.state.scripts import runs_scripts
from respkv.shard.state.wait_queues import is_blocking_read

SHORT_REPLY_BYTES: Final = 1 << 10
"""A reply up to this size is never omitted, so that other clients' large reads do not make it fail."""
BATCH_FACTOR: Final = 4
"""A batch has room for this many times `entry_replies_bytes_max`. One that can be cut ends long before that."""
_STORE_OPTIONALLY: Final = frozenset((b"SORT", b"GEORADIUS", b"GEORADIUSBYMEMBER"))

_Keys = set[bytes | None]  # None stands for any key


def encode_logged(batch: ClientBatch, result: Result, first: int, tunables: Tunables) -> bytes:
    """Encodes the replies to an executed batch for the log. `first` is its first command's position in `result`."""
    replies = _omit_blocking_reads(batch) if result.deliveries else batch.replies
    encoded = encode_replies(replies, tunables.entry_reads_bytes_max)
    if encoded or not replies:
        return encoded
    scripts, bytes_max = {position - first for position in result.writing_scripts}, tunables.entry_replies_bytes_max
    replies = _omit(batch, replies, scripts, bytes_max)
    if size_of(replies) > BATCH_FACTOR * bytes_max:
        replies = _omit(batch, replies, scripts, SHORT_REPLY_BYTES)
    return codec.encode(replies)


def oversized_pops(
    batches: list[ClientBatch], result: Result, large: Mapping[int, int], tunables: Tunables
) -> dict[int, RespError]:
    """Returns, by position, the error for each forwarded pop of an execution whose reply the log has no room for.

    `large` has the sizes of the large replies, by position.
    """
    bytes_max, refused, first = tunables.entry_replies_bytes_max, dict[int, RespError](), 0
    if sum(large.values()) <= bytes_max:
        return refused
    for batch in batches:
        room = BATCH_FACTOR * bytes_max
        for position, args in enumerate(batch.commands if batch.origin else (), first):
            if position not in large or args[0] == WITHDRAW_OP:
                continue
            judge = _Judge(position in result.writing_scripts, SHORT_REPLY_BYTES, set())
            size = size_of(judge.logged(args, result.replies[position], set()))
            if args[0] == BLOCK_OP and is_blocking_read(Block.decode(args).command):
                continue
            if size > bytes_max:
                refused[position] = errors.pop_too_large(bytes_max)
            elif size > room and args[0] != BLOCK_OP:  # which may repeat the reply of an earlier entry
                refused[position] = errors.reply_backlog_full(BATCH_FACTOR * bytes_max)
            else:
                room -= size
        first += len(batch.sinks)
    return refused


def _omit_blocking_reads(batch: ClientBatch) -> list[Any]:
    """Returns the replies to an executed batch, with `OMITTED_REPLY` for each blocking XREAD that has found entries."""
    return [
        OMITTED_REPLY
        if args[0] == BLOCK_OP and type(reply) is PairMap and is_blocking_read(Block.decode(args).command)
        else reply
        for args, reply in zip(batch.commands, batch.replies, strict=True)
    ]


def _omit(batch: ClientBatch, replies: list[Any], writing_scripts: Collection[int], kept_bytes_max: int) -> list[Any]:
    """Returns the `replies` to an executed batch, with `OMITTED_REPLY` in place of those that the log does without.

    `writing_scripts` has the positions of the batch's commands in which a script may have written.
    """
    replies, position = list(replies), len(replies)
    written_later: _Keys = set()
    for run in reversed(batch.runs):
        if isinstance(run, Puts):
            written_later.update(run.keys)
        elif isinstance(run, LargePut):
            written_later.add(run.key)
        else:
            for args in reversed(run.commands):
                position -= 1
                judge = _Judge(position in writing_scripts, kept_bytes_max, written_later)
                replies[position] = judge.logged(args, replies[position], set())
    return replies


class _Judge(NamedTuple):
    """Applies the table to one command of a batch. The commands are visited from last to first."""

    scripts_write: bool
    kept_bytes_max: int  # of a reply that is logged although it is no pop
    written_later: _Keys  # in the batch; the command's own writes are added

    def logged(self, args: list[bytes], reply: Any, written_with: _Keys) -> Any:
        """Returns what the log holds in place of `reply`. `written_with` is `written_later` of its transaction."""
        args = without_user(args)
        words = command_of(args)[1]
        if words[0] == EXEC_OP and type(reply) is list:
            return self._transaction(transaction_of(words), reply)
        if words[0] == CROSS_OP and type(reply) is list and type(reply[1]) is list:  # the shards, and the result
            return [reply[0], self._transaction(transaction_of(words), reply[1]), *reply[2:]]
        if words[0] == BLOCK_OP:
            command = Block.decode(words).command
            if is_blocking_read(command) or command_of(command)[1][0] == PEEK_OP:
                return reply
            logged = self.logged(command, reply, written_with)
            return reply if type(reply) is list else logged  # a pop's, or that the client waits
        if words[0] in (WITHDRAW_OP, WATCH_OP):
            return reply
        is_read, keys = _access_of(args, self.scripts_write)
        if type(reply) is not RespError and (size := size_of(reply)) > SHORT_REPLY_BYTES:
            is_pop = not ((is_read or keeps_returned_data(words)) and _is_unchanged(keys, written_with))
            if not is_pop and (size > self.kept_bytes_max or (is_read and _is_unchanged(keys, self.written_later))):
                reply = OMITTED_REPLY
        if not is_read:
            self.written_later.update(keys)
            written_with.update(keys)
        return reply

    def _transaction(self, transaction: Transaction, replies: list[Any]) -> list[Any]:
        """Returns what the log holds for a transaction, or for a merged pipeline, whose units are transactions."""
        replies, commands = list(replies), transaction.commands
        sizes = transaction.unit_sizes or ([1] * len(commands) if transaction.is_pipeline else [len(commands)])
        for start, end in reversed(list(pairwise(accumulate(sizes, initial=0)))):
            written_with: _Keys = set()
            for position in reversed(range(start, end)):
                replies[position] = self.logged(commands[position], replies[position], written_with)
        return replies


def _access_of(args: list[bytes], scripts_write: bool) -> tuple[bool, _Keys]:
    """Returns whether a command has only read, and the stored keys that it may have accessed."""
    database, words = command_of(args)
    if words[0] not in COMMANDS:  # an internal operation
        return can_read(args), set(keys_of(args)) if uses_only_named_keys(args) else {None}
    try:
        spec = resolve(words)
    except RespError:  # the command was rejected
        return False, set()
    keys = spec_keys(spec, words)
    if words[0] in _STORE_OPTIONALLY:
        is_read = len(keys) == 1
    elif words[0] == b"GETEX":
        is_read = len(words) == 2
    else:
        is_read = spec.is_readonly or (not scripts_write and runs_scripts(words))
    prefix = prefix_of(database)
    return is_read, {prefix + key for key in keys} if names_all_keys(spec, words) else {None}


def _is_unchanged(keys: _Keys, written_later: _Keys) -> bool:
    """Whether none of the `keys` that a command may have read is written later."""
    if None in keys:
        return not written_later
    return None not in written_later and written_later.isdisjoint(keys)
