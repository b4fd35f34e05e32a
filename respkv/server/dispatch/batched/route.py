"""The batched route: answers reads immediately and adds writes to their shard's next batch, many commands per call.

The route handles commands that execute on a shard and whose keys directly follow the name, and scripts with one key
(unless they are pipelined and there are several shards). It never reports a routing error or a refusal such as OOM: it
declines the command, and the general route then produces the error. That includes a command that the client's ACL user
may not run. Times are monotonic seconds.

The caller resolves each command name to a `KeyedCommand` once, and passes it along with the arguments. Writes are
grouped in three ways, which all end in `_submit`:

| method               | groups                                                                  |
| -------------------- | ----------------------------------------------------------------------- |
| `submit_unpipelined` | one write from each of several clients                                  |
| `submit_next`        | consecutive commands of any pipeline, checked one at a time             |
| `submit_all`         | a pipeline of only single-key writes, checked all at once               |
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence
from itertools import chain, repeat
from operator import itemgetter
from typing import Any, Final, Literal, cast

from respkv.cluster.map import DOCUMENTS_VERSION, ClusterMap
from respkv.commands.core.table import COMMANDS
from respkv.keyspace.hash_slot import slot_of
from respkv.keyspace.prefetch import without_waiting
from respkv.keyspace.system import DATABASES_MAX, UNRESERVED, bucket_of, prefix_of
from respkv.keyspace.values import KEY_BYTES_MAX, ColdRead
from respkv.reply import RespError
from respkv.reply_limit import LARGE_REPLY_BYTES, backlog_full
from respkv.resp.encoder import BULK_HEADERS, CRLF, NIL2, NIL3, encode
from respkv.server.clients.batches import CrossClientBatch, PipelineBatch
from respkv.server.clients.connection import Connection
from respkv.server.dispatch.batched.keyed import KeyedCommand, keyed_commands
from respkv.server.dispatch.batched.parked import ParkedReads
from respkv.server.dispatch.batched.script_batch import ScriptBatch
from respkv.server.dispatch.cross_shard.route import CrossShardRoute
from respkv.server.dispatch.hooks import Hooks, for_shard
from respkv.server.dispatch.shards import NOT_LOCAL, admits, has_oversized_value, has_writes_in_flight, read_local
from respkv.server.limits.fairness import FOREVER
from respkv.server.metrics.timekeeper import COSTLY_S, Timekeeper
from respkv.server.routing import SlotRouter
from respkv.server.session.request import Request
from respkv.server.session.session import Session
from respkv.shard.handle import ShardHandle
from respkv.shard.protocol.runs import TENTATIVE
from respkv.storage.errors import Damaged

REPLY_BYTES_MAX: Final = 1 << 20  # a burst ends here, so that the client consumes large replies before more are made
_CACHED_HEADERS: Final = len(BULK_HEADERS)
_GET: Final = COMMANDS[b"GET"]
_SET: Final = COMMANDS[b"SET"]
_PREFIXES: Final = tuple(map(prefix_of, range(DATABASES_MAX)))
_NAME: Final = itemgetter(0)
_KEY: Final = itemgetter(1)
_Kind = Literal["plain", "script", "other"]  # a plain SET, a script that may need other shards, or any other write
UnpipelinedWrite = tuple[Connection, KeyedCommand, list[bytes]]


def _may_run(session: Session, command: KeyedCommand, args: list[bytes]) -> bool:
    """Returns whether the client's user may run the command, and no CLIENT CACHING applies to it.

    Only the general route ends the effect of CLIENT CACHING.
    """
    if session.tracker is not None and session.tracker.caching:
        return False
    return session.user.everything or session.user.check(command.spec, args, session.database) is None


class BatchedRoute:
    """Executes simple key commands in bulk. `commands` maps the names that it handles to their descriptions."""

    def __init__(
        self,
        router: SlotRouter,
        cross_shard: CrossShardRoute,
        hooks: Hooks,
        timekeeper: Timekeeper,
        renamed: Container[bytes],
    ) -> None:
        self.commands = keyed_commands(renamed, has_documents=False)
        self.parked = ParkedReads(router)
        self._renamed = renamed
        self._has_documents = False
        self._router = router
        self._cross_shard = cross_shard
        self._hooks = hooks
        self._timekeeper = timekeeper
        self._now = timekeeper.clock.now
        self._stats = timekeeper.stats
        self._large_bytes = router.handles[0].tunables.large_value_bytes

    def follow(self, cluster_map: ClusterMap) -> None:
        """Adds the commands that the map's cluster version allows."""
        if cluster_map.version >= DOCUMENTS_VERSION and not self._has_documents:
            self._has_documents = True
            self.commands.update(keyed_commands(self._renamed, has_documents=True))

    def resolve(self, commands: list[list[bytes]]) -> list[KeyedCommand | None]:
        """Returns the `KeyedCommand` for each command, or None for one that this route does not handle."""
        return list(map(self.commands.get, map(_NAME, commands)))

    def target(self, connection: Connection, command: KeyedCommand, args: list[bytes]) -> ShardHandle | None:
        """Returns the shard that owns the command's keys, or None if the command needs the general route."""
        count, step, router, session = len(args), command.key_step, self._router, connection.session
        if not command.args_min <= count <= command.args_max:
            return None
        key = args[command.key_index]
        if step and count > 1 + step:
            if router.only_handle is None or session.cluster_view:
                return None
            keys = args[1::step]
            key = min(keys)
            if max(map(len, keys)) > KEY_BYTES_MAX:
                return None
        elif command.is_script and (args[2] != b"1" or session.cluster_view):
            return None
        if len(key) > KEY_BYTES_MAX or key < UNRESERVED:
            return None
        if not (connection.has_defaults or _may_run(session, command, args)):
            return None
        handle = router.only_handle or router.handle_of_slot[slot_of(key)]
        if session.cluster_view and not handle.leads:
            return None
        if handle.restriction is not None and command.spec.is_write and not admits(handle, command.spec):
            return None
        if handle.value_bytes_max and has_oversized_value(handle, command.spec, args):
            return None
        return handle

    def _prepare(self, session: Session, command: KeyedCommand, args: list[bytes], flags: int = 0) -> list[bytes]:
        """Returns what the shard executes for a command, and tracks the keys that it reads.

        Keys are put in their stored form, which identifies the database. That is cheaper for the shard than the wrapper
        of `for_shard`, which only scripts and the writes of NOLOOP clients need. `flags` is as for `for_shard`.
        With `Connection.has_defaults` and no flags, the result is the command itself, so callers skip this step.

        The result must not be forwarded as a read request, because the leader takes the keys of those as client keys.
        """
        tracker = session.tracker
        if tracker is not None:
            self._hooks.track_keys(session, Request(command.spec, args))
        if command.is_script or (tracker is not None and tracker.noloop and command.spec.is_write):
            return for_shard(session, args, flags=flags)
        if not session.database:
            return args
        prefix, step, stored = _PREFIXES[session.database], command.key_step, args.copy()
        if step:
            stored[1::step] = map(prefix.__add__, args[1::step])
        else:
            stored[1] = prefix + args[1]
        return stored

    # -- reads

    def read(  # noqa: C901 - a call per GET would add much to its cost
        self,
        connections: Iterable[Connection],
        resolved: Iterable[KeyedCommand | None],
        commands: Iterable[list[bytes]],
        now: float,
        until: float,
        *,
        in_order: bool,
    ) -> list[bytes | None]:
        """Returns the encoded replies to reads, as of `now`, a time at which all the commands had arrived.

        `connections` and `resolved` hold the client and the `KeyedCommand` of each of `commands`. The reply is None for
        a command that is not a read or cannot be answered immediately; with `in_order`, the list ends before that
        command instead, or once the medium strings in it amount to `REPLY_BYTES_MAX`. The list also ends once a read
        finishes at or after the deadline `until`. Without `in_order`, a cold read is submitted to its shard, and its
        reply here is empty.

        A GET is answered inline from the read cache, because a Python function call would add much to its cost.
        """
        only, handle_of_slot = self._router.only_handle, self._router.handle_of_slot
        hits = misses = reply_bytes = 0
        clock = 0.0  # the time at which the last timed read ended, or 0
        replies: list[bytes | None] = []
        for connection, command, args in zip(connections, resolved, commands, strict=False):
            if clock >= until:
                break
            reply = None
            try:
                if command is None or command.spec is not _GET or len(args) != 2:
                    reply, clock = self._execute_read(connection, command, args, now, clock)
                elif (handle := only or handle_of_slot[slot_of(args[1])]).lease.lease_until > now:
                    key = args[1]
                    is_valid = key >= UNRESERVED and (
                        connection.has_defaults or (key := self._prepare_get(connection.session, command, args))
                    )
                    value: Any = handle.get_cached(key) if is_valid else False
                    if type(value) is tuple and handle.machine is not None:
                        value = handle.machine.live_value(value, now)
                    if value is None:
                        value, clock = self._get_uncached(connection, args, key, handle, clock or self._now())
                    if only is None and value is not False:
                        handle.command_counts[connection.session.cluster_view] += 1
                    if type(value) is bytes:
                        hits += 1
                        if len(value) < _CACHED_HEADERS:
                            replies.append(BULK_HEADERS[len(value)] + value + CRLF)
                            continue
                        reply = self._admitted(connection, args, b"$%d\r\n%b\r\n" % (len(value), value))
                        reply_bytes += len(reply)
                        if in_order and reply_bytes >= REPLY_BYTES_MAX:
                            until = 0.0
                    elif value is None:
                        reply = NIL2 if connection.session.protocol == 2 else NIL3
                        misses += 1
            except ColdRead as cold:
                reply, clock = None if in_order else self._wait_for_disk(connection, command, args, cold), 0.0
            if reply is None and in_order:
                break
            replies.append(reply)
        if replies and only is not None:
            only.command_counts[connection.session.cluster_view] += hits + misses
        stats = self._stats
        stats.batched[_GET] += hits + misses
        stats.hits += hits
        stats.misses += misses
        return replies

    def _wait_for_disk(
        self, connection: Connection, command: KeyedCommand | None, args: list[bytes], cold: ColdRead
    ) -> bytes:
        """Submits the cold read of a client that has nothing else in flight."""
        assert command is not None
        handle, batch = self._router.handle_of(args[1]), PipelineBatch(connection, sum(map(len, args)), [b""], [args])
        handle.reads.add_cold(batch, 0, self._as_pending_read(connection.session, command, args, handle), cold.fetch)
        connection.enqueue(batch)
        self.parked.is_active = True
        return b""

    def _as_pending_read(
        self, session: Session, command: KeyedCommand, args: list[bytes], handle: ShardHandle
    ) -> list[bytes]:
        """Counts a read that has to wait, and returns it in a form that can be forwarded to another leader."""
        handle.command_counts[session.cluster_view] += 1
        self._stats.batched[command.spec] += 1
        args[0] = command.name
        return for_shard(session, args)

    def _prepare_get(self, session: Session, command: KeyedCommand, args: list[bytes]) -> bytes:
        """Prepares a GET and returns its stored key, or b"" if the command needs the general route."""
        return self._prepare(session, command, args)[1] if _may_run(session, command, args) else b""

    def _get_uncached(
        self, connection: Connection, args: list[bytes], key: bytes, handle: ShardHandle, began_at: float
    ) -> tuple[bytes | Literal[False] | None, float]:
        """Reads the value of the stored key `key` for a GET, and returns it with the time at which the read ended.

        The value is None for a missing key, and False if a full execution of the GET is needed, because the value is
        above 64 KiB, has expired, is not a string or is corrupt, or the key is too long. `began_at` is the start time,
        for the slow log.
        """
        try:
            value = len(args[1]) <= KEY_BYTES_MAX and without_waiting(
                handle.state.fetcher, handle.get_plain, bucket_of(key), key
            )
        except Damaged:
            value = False
        ended_at = self._now()
        if ended_at - began_at >= COSTLY_S:
            self._timekeeper.took(connection, _GET, args, ended_at - began_at)
        return value, ended_at

    def _execute_read(
        self, connection: Connection, command: KeyedCommand | None, args: list[bytes], now: float, began_at: float
    ) -> tuple[bytes | None, float]:
        """Returns the encoded reply to a read and the time at which it ended, or (None, 0) to decline it.

        `now` is as for `read`. `began_at` is the start time for the slow log, or 0 to read the clock.
        """
        if command is None or not command.spec.is_readonly:
            return None, 0.0
        session, spec = connection.session, command.spec
        handle = self.target(connection, command, args)
        if handle is None:
            return None, 0.0
        stored = args if connection.has_defaults else self._prepare(session, command, args)
        began_at = began_at or self._now()
        try:
            reply: Any = read_local(handle, spec, stored, stored[spec.key_slice], now)
        except RespError as error:
            reply = error.with_traceback(None)
            self._timekeeper.failed(args, reply)
        except ColdRead:
            raise
        except Exception:  # noqa: BLE001 - the general route executes the command again and reports the failure
            return None, 0.0
        if reply is NOT_LOCAL:
            return None, 0.0
        encoded = encode(reply, session.protocol)  # timed too, so that a large reply ends the client's time slice
        if len(encoded) > LARGE_REPLY_BYTES:
            encoded = self._admitted(connection, args, encoded)
        ended_at = self._now()
        if ended_at - began_at >= COSTLY_S:
            self._timekeeper.took(connection, spec, args, ended_at - began_at)
        handle.command_counts[session.cluster_view] += 1
        self._stats.batched[spec] += 1
        return encoded, ended_at

    def _admitted(self, connection: Connection, args: list[bytes], encoded: bytes) -> bytes:
        """Returns the reply to a read, or an error if it exceeds the node's limit on undelivered replies."""
        if len(encoded) <= LARGE_REPLY_BYTES or connection.admit_reply(len(encoded), is_read=True):
            return encoded
        self._timekeeper.failed(args, error := backlog_full())
        return encode(error, connection.session.protocol)

    # -- writes

    def submit_next(self, batch: PipelineBatch, resolved: list[KeyedCommand | None]) -> bool:
        """Submits the longest possible sequence of a pipeline's next commands to one shard.

        The sequence consists of writes and of reads that must follow a write in flight. If the next command is any
        other read, only that read is answered. Returns False if the next command needs the general route. `resolved`
        holds the `KeyedCommand` of each of `batch.commands`.
        """
        connection, first = batch.connection, len(batch.replies)
        if not connection.batchable:
            return False
        session = connection.session
        commands: list[list[bytes]] = []
        target, is_plain = None, True
        for index in range(first, len(resolved)):
            command, args = resolved[index], batch.commands[index]
            if command is None or (handle := self.target(connection, command, args)) is None:
                break
            if command.is_script and (self._router.only_handle is None or connection.after_writes):
                break
            # A large plain SET is submitted alone, so that its value is not copied.
            is_large = command.spec is _SET and len(args) == 3 and len(args[2]) >= self._large_bytes
            if target is None:
                if not (command.spec.is_write or has_writes_in_flight(connection, batch, handle)):
                    return self._read_next(batch, command, args, handle)
                target = handle
            elif handle is not target or is_large:
                break
            args[0] = command.name
            if not connection.has_defaults:
                args = self._prepare(session, command, args)
            is_plain = is_plain and command.spec is _SET and len(args) == 3
            commands.append(args)
            if is_large:
                break
        if target is None:
            return False
        end = first + len(commands)
        batch.replies += [b""] * len(commands)
        self._count(resolved[first:end])
        self._submit(batch, target, range(first, end), commands, session, is_plain=is_plain)
        return True

    def _read_next(self, batch: PipelineBatch, command: KeyedCommand, args: list[bytes], handle: ShardHandle) -> bool:
        """Answers a pipeline's next read, or queues it behind cold ones. Returns False for the general route."""
        if not handle.serves_reads:
            session = batch.connection.session
            if not (handle.batcher.is_cold and command.spec.is_readonly) or session.tracker is not None:
                return False
            handle.reads.wait(batch, len(batch.replies), self._as_pending_read(session, command, args, handle))
            batch.replies.append(b"")
            return True
        replies = self.read([batch.connection], [command], [args], self._now(), FOREVER, in_order=True)
        batch.replies += cast("list[bytes]", replies)
        return bool(replies)

    def submit_all(self, batch: PipelineBatch, resolved: list[KeyedCommand | None]) -> bool:
        """Submits a whole pipeline of single-key writes. Returns False, having done nothing, for any other pipeline.

        `resolved` holds the `KeyedCommand` of each of `batch.commands`.
        This applies the checks of `target` once per distinct command and to all keys together. For pipelines of 16
        SETs, that saves 39% of the bytecode instructions on one shard and 52% on three.
        """
        connection, commands = batch.connection, batch.commands
        session, keyed = connection.session, cast("list[KeyedCommand]", resolved)
        specs = []
        is_plain = session.tracker is None or not session.tracker.noloop  # a plain SET cannot name its client
        for command, count in set(zip(resolved, map(len, commands), strict=True)):
            if command is None or not (command.spec.is_write and command.has_one_key(count)):
                return False
            specs.append(command.spec)
            is_plain = is_plain and command.spec is _SET and count == 3
        keys = list(map(_KEY, commands))
        if max(map(len, keys)) > KEY_BYTES_MAX or min(keys) < UNRESERVED:
            return False
        if not (connection.has_defaults or all(map(_may_run, repeat(session), keyed, commands))):
            return False
        if batch.size >= self._large_bytes and not is_plain:
            return False
        indexes = self._by_shard(keys)
        for handle in indexes:
            if handle.value_bytes_max and max(map(len, chain.from_iterable(commands))) > handle.value_bytes_max:
                return False
            for spec in specs:
                if not admits(handle, spec) or (session.cluster_view and not handle.leads):
                    return False
        if not (is_plain and connection.has_defaults):  # plain SETs are submitted without their names
            for command, args in zip(keyed, commands, strict=True):
                args[0] = command.name
        if not connection.has_defaults:
            commands = list(map(self._prepare, repeat(session), keyed, commands))
        batch.replies += [b""] * len(commands)
        self._count(resolved)
        for handle, own in indexes.items():
            chosen = commands if len(indexes) == 1 else [commands[index] for index in own]
            self._submit(batch, handle, own, chosen, session, is_plain=is_plain)
        return True

    def _by_shard(self, keys: list[bytes]) -> dict[ShardHandle, list[int]]:
        """Groups the indexes of `keys` by the shard that owns the key."""
        router = self._router
        if router.only_handle is not None:
            return {router.only_handle: list(range(len(keys)))}
        indexes: dict[ShardHandle, list[int]] = {}
        for index, handle in enumerate(map(router.handle_of_slot.__getitem__, map(slot_of, keys))):
            indexes.setdefault(handle, []).append(index)
        return indexes

    def submit_unpipelined(
        self, writes: list[UnpipelinedWrite], now: float
    ) -> tuple[list[CrossClientBatch], list[UnpipelinedWrite]]:
        """Submits one write for each of several clients, grouped by shard and kind of write.

        The kinds are plain SETs, scripts that may need other shards, and all other writes. Returns the groups, which
        collect the replies, and the writes that need the general route.
        """
        cross_shard, is_sharded = self._cross_shard, self._router.only_handle is None
        groups: dict[tuple[ShardHandle, _Kind], CrossClientBatch] = {}
        accepted: list[KeyedCommand | None] = []
        declined: list[UnpipelinedWrite] = []
        for connection, command, args in writes:
            session = connection.session
            handle = self.target(connection, command, args)
            may_span = is_sharded and command.is_script
            if (
                handle is None
                or handle.batcher.separates_callers  # back-pressure must tell the clients apart
                or (may_span and hash(args[1]) not in cross_shard.spanning_scripts.local)
            ):
                declined.append((connection, command, args))
                continue
            args[0], prepared = command.name, args
            if may_span or not connection.has_defaults:
                prepared = self._prepare(session, command, args, TENTATIVE if may_span else 0)
            if handle.batcher.is_cold and not handle.prefetcher.commands([prepared]).is_done:
                declined.append((connection, command, args))  # so that the other clients do not wait with it
                continue
            kind: _Kind = "plain" if command.spec is _SET and len(prepared) == 3 else "script" if may_span else "other"
            batch = groups.get((handle, kind))
            if batch is None:
                batch = groups[handle, kind] = ScriptBatch(cross_shard) if may_span else CrossClientBatch()
            batch.add(connection, args, prepared)
            accepted.append(command)
            session.last_at, session.last_args = now, [command.name]
        self._count(accepted)
        for (handle, kind), batch in groups.items():
            count = len(batch.commands)
            batch.replies = [b""] * count
            session = batch.connections[-1].session  # one client stands for all in the leader placement statistics
            self._submit(batch, handle, range(count), batch.submitted, session, is_plain=kind == "plain")
        return list(groups.values()), declined

    def _count(self, submitted: list[KeyedCommand | None]) -> None:
        """Adds submitted commands to the statistics of INFO commandstats."""
        for command in set(submitted):
            assert command is not None
            self._stats.batched[command.spec] += submitted.count(command)

    def _submit(
        self,
        batch: PipelineBatch | CrossClientBatch,
        handle: ShardHandle,
        indexes: Sequence[int],
        commands: list[list[bytes]],
        session: Session,
        *,
        is_plain: bool,
    ) -> None:
        """Adds `commands` to the shard's next batch. Their replies go to `batch.replies` at `indexes`.

        Every write of this route passes through here. `is_plain` says that all commands are SETs without options.
        """
        handle.command_counts[session.cluster_view] += len(commands)
        if not is_plain:
            handle.write_all(batch, indexes, commands)
            return
        batcher = handle.batcher
        if batcher.caller is not batch:
            batcher.join(batch)
        _, keys, values = zip(*commands, strict=True)
        batcher.slots += map(bucket_of, keys)
        batcher.keys += keys
        batcher.values += values
        for index in indexes:
            batch.replies[index] = batcher.ok
