"""Runs what clients have sent: reads are count at once, writes join their shard's next batch.

So it does for commands about data that have their keys behind their name, which are compiled from their declarations (a
new command is fast by being declared), and for scripts with one key. All others go through
`respkv.server.dispatch.router`, and so do a command that cannot be run the moment it comes, and all commands of clients
that need a closer look (`Connection.fast`).

Most clients send one short command and wait for its reply. Such chunks are put aside until every socket that has
something is read, and then run in a row: the processor still has at hand what the one before has used.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence
from itertools import islice, repeat, takewhile
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple, cast

from respkv.cluster.slots import slot_of
from respkv.commands.core.table import COMMANDS, Spec
from respkv.keyspace.system import UNRESERVED, bucket_of, prefix_of
from respkv.keyspace.values import KEY_BYTES_MAX
from respkv.raft.group import Clock
from respkv.reply import Reply, RespError
from respkv.resp.encoder import BULK_HEADERS, CRLF, NIL2, NIL3, encode, encode_commands
from respkv.resp.lone import lone_command
from respkv.server.clients.connection import ELSEWHERE, SHORT_BYTES
from respkv.server.dispatch.reach import NAMING
from respkv.server.dispatch.router import dispatch, has_open_writes, waiting_commands
from respkv.server.limits.fairness import FOREVER
from respkv.server.metrics.timekeeper import COSTLY_S
from respkv.server.session.bursts import Burst, Singles
from respkv.shard.protocol.large_values import LONG_BYTES
from respkv.storage.errors import Damaged

if TYPE_CHECKING:
    from respkv.server.clients.connection import Connection
    from respkv.server.server import Server
    from respkv.shard.handle import Proposer

REPLY_BYTES_MAX: Final = 1 << 20  # of large replies, before the client has to take some
_NO_MOST: Final = 1 << 62
_HEADERS: Final = len(BULK_HEADERS)
_GET: Final = COMMANDS[b"GET"]
_SET: Final = COMMANDS[b"SET"]
_PLAIN_SETS: Final = frozenset(((b"SET", 3), (b"set", 3)))
_NAME: Final = itemgetter(0)
_KEY: Final = itemgetter(1)
_GETS: Final = frozenset((b"GET", b"get"))
_SCRIPTS: Final = (b"EVAL", b"eval", b"EVALSHA", b"evalsha", b"FCALL", b"fcall")
_KEY_OF_SCRIPT: Final = 3


class Keyed(NamedTuple):
    """What there is to know of a command with keys, which is `name` in upper case. It has `least` to `most` arguments,
    the name included. `step`: from one key to the next, 0 if there is only one. `place`: of the first key; if that is
    `_KEY_OF_SCRIPT`, there must be one key, and the number of keys stands before it."""

    spec: Spec
    name: bytes
    least: int
    most: int
    step: int
    place: int = 1

    def has_one_key(self, length: int) -> bool:
        """Whether it may have `length` arguments, the name included, and one key among them, the first."""
        return self.place == 1 and self.least <= length <= self.most and not (self.step and length > 1 + self.step)


def keyed_commands(renamed: Container[bytes]) -> dict[bytes, Keyed]:
    """By name, in lower and in upper case; without those whose lower-case name is in `renamed`."""
    scripts = {
        name: Keyed(COMMANDS[name], name.upper(), least=_KEY_OF_SCRIPT + 1, most=_NO_MOST, step=0, place=_KEY_OF_SCRIPT)
        for name in _SCRIPTS
        if name.lower() not in renamed
    }
    return scripts | {
        name: Keyed(
            spec=spec,
            name=name.upper(),
            least=abs(spec.arity),
            most=spec.arity if spec.arity > 0 else _NO_MOST,
            step=0 if spec.last == 1 else spec.step,
        )
        for name, spec in COMMANDS.items()
        if spec.kind == "data" and spec.fn is not None and spec.first == 1 and spec.last in (1, -1)
        if "movablekeys" not in spec.flags and not spec.subcommands and spec.name not in NAMING
        if name.lower() not in renamed
    }


class Runner:
    """That of one node. `arrived`: the connections whose `chunk` waits, in the order in which they came."""

    def __init__(self, server: Server) -> None:
        self.arrived: list[Connection] = []
        self._server = server
        self._commands = keyed_commands(server.renamed)
        self._only = server.proposers[0] if len(server.proposers) == 1 else None

    def run_arrived(self) -> None:
        """Runs what waits. Part of a turn, or before one that is sure to come."""
        server = self._server
        while arrived := self.arrived:
            self.arrived = []
            began_at = Clock.now()  # no shard's state changes before this is over: what is read is what it was now
            lone: list[Connection] = []
            commands: list[list[bytes]] = []
            others: list[tuple[Connection, list[list[bytes]], int]] = []
            in_order = False  # a write must not overtake an XREAD that waits for it
            for connection in arrived:
                chunk, connection.chunk = connection.chunk, b""
                is_idle = connection.fast and connection.reading and not connection.waiting
                is_idle = is_idle and connection.parser.at_boundary
                args = lone_command(chunk) if is_idle else None
                command = None if args is None else self._commands.get(args[0])
                if args is not None and command is not None and not (in_order and command.spec.is_write):
                    lone.append(connection)
                    commands.append(args)
                    continue
                try:
                    parsed = connection.parse(chunk) if args is None else [args]
                except Exception as error:  # noqa: BLE001 - as below
                    server.fault(connection, error)
                    continue
                is_short = is_idle and len(chunk) <= SHORT_BYTES and connection.protocol_error is None
                command = self._commands.get(parsed[0][0]) if is_short and len(parsed) == 1 else None
                if command is not None and not (in_order and command.spec.is_write):
                    lone.append(connection)
                    commands += parsed
                else:  # in order: a PUBLISH must not overtake a SUBSCRIBE
                    others.append((connection, parsed, len(chunk)))
                    in_order = in_order or (bool(parsed) and parsed[-1][0].upper() in waiting_commands())
            if lone:
                self._run_lone(lone, commands, began_at)
            for connection, parsed, size in others:
                try:
                    connection.take(parsed, size)
                except Exception as error:  # noqa: BLE001 - a fault of ours costs this client its connection, no more
                    server.fault(connection, error)
            server.stats.together_s += Clock.now() - began_at

    def run(self, connection: Connection, commands: list[list[bytes]], size: int, until: float) -> list[list[bytes]]:
        """Runs commands of one client, `size` bytes on the wire; none after `until`. Returns those that were left for
        later, if any."""
        session, now = connection.session, Clock.now()
        session.last_at, session.last_words = now, commands[-1][:2]
        replies: list[Any] = []
        ready: Iterable[list[bytes]] = commands
        if not connection.fast:
            ready = takewhile(bool, map(self._stored, repeat(connection), commands))
        first = self._commands.get(commands[0][0])
        if first is not None and first.spec.is_write:
            burst = Burst(connection, size, replies, commands)
            ready = list(ready)
            if len(ready) == len(commands) and self._join_all(burst, ready):
                connection.line_up(burst)
                return []
        elif not connection.waiting:
            replies = self._answer(repeat(connection), ready, now, until, in_order=True)
        if len(replies) == len(commands):
            connection.write(replies[0] if len(replies) == 1 else b"".join(replies))
            return []
        burst = Burst(connection, size, replies, commands)
        heavy = sum(map(len, replies))
        while len(replies) < len(commands) and not connection.closing:
            if heavy + burst.expected_bytes >= REPLY_BYTES_MAX or (replies and Clock.now() >= until):
                break  # one thing after the other
            if self._join(connection, burst) or dispatch(connection, burst, commands[len(replies)]):
                heavy += len(replies[-1])
            else:
                heavy = REPLY_BYTES_MAX
        connection.line_up(burst)
        return commands[len(replies) :]

    def _stored(self, connection: Connection, args: list[bytes]) -> list[bytes]:
        """A command of a client in another database than 0, with its keys as they are stored: so it is run like others.
        Empty if it has to go through `dispatch`, as it does where there are several shards."""
        command = self._commands.get(args[0])
        if command is None or connection.dispatch_reasons != ELSEWHERE or self._only is None or connection.closing:
            return []
        if command.place == _KEY_OF_SCRIPT:
            return []
        step = command.step or len(args)
        if min(args[1::step], default=b"") < UNRESERVED:
            return []
        prefix, stored = prefix_of(connection.session.database), args.copy()
        stored[1::step] = [prefix + key for key in args[1::step]]
        return stored

    def _home(self, connection: Connection, command: Keyed, args: list[bytes]) -> Proposer | None:
        """Of the shard where a command may run; None: `dispatch` has to look at it."""
        _, _, least, most, step, place = command
        count, session = len(args), connection.session
        if not least <= count <= most:
            return None
        key = args[place]
        if step and count > 1 + step:
            if self._only is None or session.cluster_view:
                return None
            keys = args[1::step]
            key = min(keys)
            if max(map(len, keys)) > KEY_BYTES_MAX:
                return None
        elif place == _KEY_OF_SCRIPT and (args[2] != b"1" or session.cluster_view):
            return None
        if len(key) > KEY_BYTES_MAX or (key < UNRESERVED and not session.database):
            return None
        proposer = self._only or self._server.proposer_of_slot[slot_of(key)]
        return None if session.cluster_view and not proposer.leads else proposer

    # -- reads

    def _answer(
        self,
        connections: Iterable[Connection],
        commands: Iterable[list[bytes]],
        now: float,
        until: float,
        *,
        in_order: bool,
    ) -> list[bytes | None]:
        """The replies to the `commands` of `connections`: from the state as of `now`, when all of them had come. None
        for what is no read, or cannot be answered at once; if they are `in_order`, the replies end there. They also end
        when a read has lasted `until` then."""
        server, only = self._server, self._only
        hits = misses = 0
        after = 0.0
        replies: list[bytes | None] = []
        for connection, args in zip(connections, commands, strict=False):
            if after >= until:
                break
            reply = None
            if args[0] not in _GETS or len(args) != 2:
                reply, after = self._read(connection, args, now, after)
            elif (home := only or server.proposer_of_slot[slot_of(args[1])]).lease.lease_until > now:
                key = args[1]
                value: Any = False
                if key >= UNRESERVED or connection.session.database:
                    value = home.at_hand(key)
                if type(value) is tuple and home.machine is not None:
                    value = home.machine.live_value(value, now)
                if value is None:
                    value, after = self._look_up(connection, args, home, after or Clock.now())
                    if value is None:
                        reply = NIL2 if connection.session.protocol == 2 else NIL3
                        misses += 1
                if type(value) is bytes and len(value) < _HEADERS:
                    reply = BULK_HEADERS[len(value)] + value + CRLF
                    hits += 1
                if reply is None and home.machine is not None and home.machine.is_short(key):  # it expires
                    reply, after = self._read(connection, args, now, after)
                elif only is None:
                    home.command_counts[connection.session.cluster_view] += 1
            if reply is None and in_order:
                break
            replies.append(reply)
        if replies and only is not None:
            only.command_counts[connection.session.cluster_view] += hits + misses
        server.stats.together[_GET] += hits + misses
        server.stats.hits += hits
        server.stats.misses += misses
        return replies

    def _look_up(
        self, connection: Connection, args: list[bytes], home: Proposer, began_at: float
    ) -> tuple[bytes | Literal[False] | None, float]:
        """What `Reader.get_plain` gives for a GET that has begun at `began_at`, and when it was there."""
        try:
            value = home.get_plain(bucket_of(args[1]), args[1])
        except Damaged:
            value = False
        ended_at = Clock.now()
        if ended_at - began_at >= COSTLY_S:
            self._server.timekeeper.took(connection, _GET, args, ended_at - began_at)
        return value, ended_at

    def _read(
        self, connection: Connection, args: list[bytes], now: float, began_at: float
    ) -> tuple[bytes | None, float]:
        """The reply to any other read, which has begun at `began_at`, and when it was there; None if `_answer` has
        none."""
        server, command = self._server, self._commands.get(args[0])
        if command is None or not command.spec.is_readonly:
            return None, 0.0
        proposer = self._home(connection, command, args)
        if proposer is None or proposer.machine is None or proposer.lease.lease_until <= now:
            return None, 0.0
        keys = args[1 :: command.step] if command.step else args[1:2]
        reply: Reply
        began_at = began_at or Clock.now()
        try:
            reply = proposer.machine.answer(command.spec, args, keys, now)
        except RespError as error:
            reply = error.with_traceback(None)
            server.timekeeper.failed(args, reply)
        except Exception:  # noqa: BLE001 - another replica or an entry answers, or `dispatch` tells of a fault of ours
            return None, 0.0
        wire = encode(reply, connection.session.protocol)  # timed too: a large reply ends the client's share
        ended_at = Clock.now()
        if ended_at - began_at >= COSTLY_S:
            server.timekeeper.took(connection, command.spec, args, ended_at - began_at)
        proposer.command_counts[connection.session.cluster_view] += 1
        server.stats.together[command.spec] += 1
        return wire, ended_at

    # -- writes

    def _join(self, connection: Connection, burst: Burst) -> bool:
        """Has the next commands of a burst join their shard's next batch: writes, and reads behind one that is open.
        Ends where others are to be gathered apart. If it begins with another read, that is answered. False: the next
        command has to go through `dispatch`."""
        commands: list[list[bytes]] = []
        home, is_plain, is_fast = None, True, connection.fast
        for sent in islice(burst.commands, len(burst.replies), None):
            args = sent if is_fast else self._stored(connection, sent)
            command = self._commands.get(args[0]) if args else None
            proposer = None if command is None else self._home(connection, command, args)
            if command is None or proposer is None:
                break
            is_put = command.spec is _SET and len(args) == 3
            if home is not None and (proposer is not home or (is_put and len(args[2]) >= LONG_BYTES)):
                break
            home, is_plain = proposer, is_put and is_plain
            if command.spec.is_write:
                if proposer.refusal is not None:
                    break
            elif not commands and not has_open_writes(connection, burst, proposer):
                if not proposer.serves_reads:
                    return False
                reply = self._answer([connection], [args], Clock.now(), FOREVER, in_order=True)
                burst.replies += cast("list[bytes]", reply)
                return bool(reply)
            commands.append(args)
            if is_put and len(args[2]) >= LONG_BYTES:  # it is not to be copied
                break
        if home is not None and commands:
            places = range(len(burst.replies), len(burst.replies) + len(commands))
            burst.replies += [b""] * len(commands)
            self._gather(burst, home, places, commands, is_plain=is_plain)
            home.command_counts[connection.session.cluster_view] += len(commands)
        return bool(commands)

    def _gather(
        self,
        waiter: Burst | Singles,
        proposer: Proposer,
        places: Sequence[int],
        commands: list[list[bytes]],
        *,
        is_plain: bool,
    ) -> None:
        """Adds `commands`, whose replies belong at these `places`, to their shard's next batch: plain SETs, or anything
        else."""
        names = list(map(_NAME, commands))
        for name in set(names):
            command = self._commands[name]
            self._server.stats.together[command.spec] += names.count(name)
            if name != command.name:
                for args in commands:
                    args[0] = self._commands[args[0]].name
        if not is_plain:
            proposer.write_all(waiter, places, commands)
            return
        if proposer.batcher.caller is not waiter:
            proposer.batcher.join(waiter)
        _, keys, values = zip(*commands, strict=True)
        proposer.batcher.slots += map(bucket_of, keys)
        proposer.batcher.keys += keys
        proposer.batcher.values += values
        for place in places:
            waiter.replies[place] = proposer.batcher.ok

    def _join_all(self, burst: Burst, commands: list[list[bytes]]) -> bool:
        """Has all commands of a burst join their shards' next batches if they are writes with one key each, column by
        column: so a pipeline costs much less than with `_join`. False: nothing was done."""
        session = burst.connection.session
        shapes = set(zip(map(_NAME, commands), map(len, commands), strict=True))
        for name, length in shapes:
            command = self._commands.get(name)
            if command is None or not (command.spec.is_write and command.has_one_key(length)):
                return False
        keys, is_plain = list(map(_KEY, commands)), shapes <= _PLAIN_SETS
        if max(map(len, keys)) > KEY_BYTES_MAX or (min(keys) < UNRESERVED and not session.database):
            return False
        if burst.size >= LONG_BYTES and not is_plain:
            return False
        places: dict[Proposer, list[int]] = {}
        if self._only is not None:
            places[self._only] = list(range(len(keys)))
        else:
            for place, proposer in enumerate(map(self._server.proposer_of_slot.__getitem__, map(slot_of, keys))):
                places.setdefault(proposer, []).append(place)
        for proposer in places:
            if proposer.refusal is not None or (session.cluster_view and not proposer.leads):
                return False
        burst.replies += [b""] * len(commands)
        for proposer, own in places.items():
            chosen = commands if len(places) == 1 else [commands[place] for place in own]
            self._gather(burst, proposer, own, chosen, is_plain=is_plain)
            proposer.command_counts[session.cluster_view] += len(own)
        return True

    # -- clients that send one command at a time

    def _run_lone(self, connections: list[Connection], commands: list[list[bytes]], now: float) -> None:
        """Runs one command of each of `connections`, which wait for nothing else, as if they were a pipeline. So a GET
        costs a tenth less, and a SET a fifth."""
        server, left = self._server, 0
        groups: dict[tuple[Proposer, bool], Singles] = {}
        replies = self._answer(connections, commands, now, FOREVER, in_order=False)
        for connection, args, reply in zip(connections, commands, replies, strict=True):
            if reply is not None:
                connection.session.last_at, connection.session.last_words = now, args
                server.posted.append((connection, reply))
            elif not self._add(groups, connection, args, now):
                left += 1
                try:
                    connection.run([args], len(encode_commands([args])))  # as it came
                except Exception as error:  # noqa: BLE001 - a fault of ours costs this client its connection, no more
                    server.fault(connection, error)
        for (proposer, is_plain), singles in groups.items():
            singles.replies = [b""] * len(singles.commands)
            self._gather(singles, proposer, range(len(singles.commands)), singles.commands, is_plain=is_plain)
            proposer.command_counts[connection.session.cluster_view] += len(singles.commands)
            if proposer.pending_bytes > server.pending_bytes_max:
                for connection in singles.connections:
                    connection.pause()
        server.stats.reads += len(commands) - left
        server.stats.commands += len(commands) - left

    def _add(
        self,
        groups: dict[tuple[Proposer, bool], Singles],
        connection: Connection,
        args: list[bytes],
        now: float,
    ) -> bool:
        """Adds a write to those to the same shard, plain SETs apart. False if it is none, or has to go through
        `dispatch`."""
        command = self._commands.get(args[0])
        if command is None or not command.spec.is_write:
            return False
        proposer = self._home(connection, command, args)
        if proposer is None or proposer.refusal is not None:
            return False
        group = proposer, command.spec is _SET and len(args) == 3
        if group not in groups:
            groups[group] = Singles()
        groups[group].add(connection, args)
        connection.session.last_at, connection.session.last_words = now, args[:1]
        return True
