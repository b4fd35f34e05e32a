"""Waits for a blocking command whose keys are on several shards, such as BLMOVE or BRPOP on several queues.

A peek (`respkv.shard.state.wait_queues`) is registered with each of its shards. When one of them reports data, the
command is attempted as a cross-shard transaction, in which it does not block. A peek pops nothing, so no element can be
lost or delivered twice, but another client may take the element first. Whatever the outcome, the wake-up is then
*passed on*: the shard wakes its next peek if data is left.

A command that pops from its first non-empty key, such as BLPOP, needs no transaction for its *leading keys*: its first
key, and those directly after it that are on the same shard. It waits for them as an ordinary blocked client, in arrival
order.

A null reply at the timeout requires an instant at which no key had data. The registrations find each key empty at a
different time, so they are validated like a read without locks. Only if that fails does a timeout need an attempt.

Unlike a multi-step command, it is no generator: a timeout, a disconnect or a handover may interrupt any of its waits.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import takewhile
from typing import Any

from respkv.commands.streams.streams import reading_of
from respkv.commands.waiting import Wait, undo_pop_command, with_keys, with_streams
from respkv.keyspace.system import prefix_of
from respkv.replies import errors
from respkv.replies.reply import NULL_ARRAY, Reply, RespError
from respkv.server.dispatch.blocking import Arrival, ShardWait
from respkv.server.dispatch.call import Call
from respkv.server.dispatch.cross_shard.route import CrossShardRoute
from respkv.server.dispatch.hooks import for_shard
from respkv.server.dispatch.multi_step import MultiStepCall, first_error
from respkv.shard.cross_shard.steps import StreamStart, step_args
from respkv.shard.pipeline.blocking.undelivered import log_undelivered
from respkv.shard.pipeline.callers import gather
from respkv.shard.protocol.blocking import PEEK_OP
from respkv.shard.protocol.cross_shard import VALIDATE_OP
from respkv.shard.protocol.operations import can_run
from respkv.shard.protocol.runs import sent_by


class CrossShardWait:
    """One blocked command. `answer` is called once with its reply, unless the client disconnects first.

    `call` is the command and its client, `wait` names the keys that it waits for, and `route` submits cross-shard
    transactions. It implements `Waiting`.
    """

    def __init__(
        self, call: Call, wait: Wait, route: CrossShardRoute, arrival: Arrival, answer: Callable[[Reply], None]
    ) -> None:
        self._database = call.session.database
        self.args = call.args
        self._keys = list(wait.keys)
        self._has_timeout = wait.timeout_s > 0
        self._route = route
        self._call = MultiStepCall.of(call, route.router, route.gate)
        self._router = router = route.router
        self._answer = answer
        self._arrival = arrival
        self._leading: list[bytes] = []
        is_pop = not (call.spec.routing.reads_streams or call.spec.routing.moves_element)
        if is_pop and can_run(with_keys(self.args, self._keys[:1])):  # BLMPOP or BZMPOP may lack its direction
            first = router.shard_of(self._keys[0])
            self._leading = list(takewhile(lambda key: router.shard_of(key) == first, self._keys))
        self._pop: ShardWait | None = None  # the waiter for the leading keys
        self._peeked: dict[int, list[int]] = {}  # by shard, the indexes of the other keys
        for index in range(len(self._leading), len(self._keys)):
            self._peeked.setdefault(router.shard_of(self._keys[index]), []).append(index)
        self._peeks: dict[int, ShardWait] = {}  # by shard
        self._woken: ShardWait | None = None  # the peek whose wake-up has not been passed on
        self._attempted_keys = self._keys
        self._found_empty: list[tuple[list[bytes], int]] = []  # the keys and log index of each queued waiter
        self.has_checked_keys = False  # they were all empty at once, or an attempt on all has been submitted
        self._final_reply: Reply = None  # set once the wait must end
        self._has_left = False
        self._start()

    def _start(self) -> None:
        if self._leading or self._can_start_with_peeks():
            self._register()
        elif self._call.spec.is_readonly and not {b"$", b"+"}.isdisjoint(reading_of(self.args).ids):  # XREAD
            steps = [step_args(StreamStart(*stream)) for stream in self._streams()]
            commands = [sent_by(self._database, b"", step) for step in steps]
            self._call.run(self._route.transact(self._call, commands), self._on_stream_starts)
        else:
            self._attempt()

    def _can_start_with_peeks(self) -> bool:
        """Whether this is a move or XREADGROUP that has neither a reply nor an effect unless a peek reports one."""
        spec = self._call.spec
        if spec.routing.moves_element:
            return all(side.upper() in (b"LEFT", b"RIGHT") for side in self.args[3:-1])
        if spec.routing.reads_streams and spec.is_write:
            return set(reading_of(self.args).ids) == {b">"}
        return False

    def _pop_command(self) -> list[bytes]:
        return for_shard(self._call.session, with_keys(self.args, self._leading))

    def _streams(self) -> list[tuple[bytes, bytes]]:
        return list(zip(self._keys, reading_of(self.args).ids, strict=True))

    def _on_stream_starts(self, ids: Any) -> None:
        """Replaces XREAD's `$` and `+` with the `ids` that they denote now, so that all attempts use the same IDs."""
        failure = first_error(ids) if type(ids) is list else ids
        if failure is not None:
            self._end(failure)
        else:
            self.args = with_streams(self.args, list(zip(self._keys, ids, strict=True)))
            self._continue()

    # -- attempts

    def _continue(self) -> None:
        """Attempts the command, unless the wait is over.

        A command that has timed out before its keys were checked is still attempted once, in case a key has data.
        """
        if (
            self._has_left
            or isinstance(self._final_reply, RespError)
            or (self._final_reply is not None and self.has_checked_keys)
        ):
            self._end(self._final_reply)
        else:
            self._attempt()

    def _attempt(self) -> None:
        keys, self._attempted_keys = self._attempted_keys, self._keys
        args = self.args if keys == self._keys else with_keys(self.args, keys)
        self.has_checked_keys |= args is self.args
        if not self._leading:  # it moves an element or reads streams, so there is nothing to push back
            self._call.run(self._route.run_command(self._call, self.args), self._on_attempt)
            return
        release = self._router.handle_of(self._leading[0]).blocked.undelivered.hold(self.args)

        def done(reply: Reply) -> None:
            release()
            if isinstance(reply, RespError) and errors.is_outcome_unknown(reply):
                log_undelivered(sent_by(self._database, b"", self.args), reply)
            self._on_attempt(reply)

        self._call.run(self._route.run_command(self._call, args, on_overdue=self._fail), done)

    def _fail(self, error: RespError) -> None:
        """Ends the wait with the `-TIMEOUT` of a request in flight. What that request pops is pushed back."""
        self._end(error)
        self._has_left = True

    def _on_attempt(self, reply: Reply) -> None:
        if reply is not None and reply is not NULL_ARRAY:
            self._end(reply)
        elif self._has_left or self._final_reply is not None:
            self._continue()
        else:
            self._pass_on()
            self._register()

    def _end(self, reply: Reply) -> None:
        self._pass_on()
        if not self._has_left:
            self._answer(reply)
        elif (back := undo_pop_command(self.args, reply)) is not None:
            self._router.handle_of(back[1]).blocked.restore(sent_by(self._database, b"", back))

    # -- waiting between attempts

    def _register(self) -> None:
        self._found_empty = []
        if self._leading:
            self._pop = self._wait_on(self._leading, self._pop_command(), self._on_pop)
        else:
            self._register_peeks()

    def _register_peeks(self) -> None:
        for shard, indexes in self._peeked.items():
            peek = sent_by(self._database, b"", [PEEK_OP, *self._waiting_for(indexes)])
            keys = [self._keys[index] for index in indexes]
            self._peeks[shard] = self._wait_on(keys, peek, partial(self._on_peek, shard))

    def _wait_on(self, keys: list[bytes], command: list[bytes], answer: Callable[[Reply], None]) -> ShardWait:
        handle, on_queued = self._router.handle_of(keys[0]), partial(self._on_queued, keys)
        return ShardWait(self._call.connection, handle, command, self._arrival, answer, on_queued)

    def _on_queued(self, keys: list[bytes], index: int) -> None:
        self._found_empty.append((keys, index))
        if keys is self._leading:  # a pop that finds data at once needs no peeks
            self._register_peeks()
        elif len(self._found_empty) == len(self._peeked) + bool(self._leading):
            self._validate()

    def _validate(self) -> None:
        """Sets `has_checked_keys` if no key has changed since its waiter was queued."""

        def done(replies: list[Reply]) -> None:
            self.has_checked_keys |= all(reply == 1 for reply in replies)

        # A single peek was sent after the other waiter was queued, so its execution is the common instant.
        found = self._found_empty[:-1] if len(self._peeked) == 1 else self._found_empty
        self.has_checked_keys |= not found
        if self.has_checked_keys or not self._has_timeout or self._route.gate.is_closed:
            return
        prefix, handle_of = prefix_of(self._database), self._router.handle_of
        checks = [
            (handle_of(keys[0]).read, [VALIDATE_OP, b"%d" % index, b"0", *(prefix + key for key in keys)])
            for keys, index in found
        ]
        gather(checks, done, self._call.connection)

    def _waiting_for(self, indexes: list[int]) -> list[bytes]:
        """Returns a blocking command that waits for the same data as this one, but only on its keys at `indexes`."""
        if self._call.spec.routing.reads_streams:
            streams = self._streams()
            return with_streams(self.args, [streams[index] for index in indexes])
        keys = [self._keys[index] for index in indexes]
        return [b"BLPOP", *keys, b"0"] if self._call.spec.routing.moves_element else with_keys(self.args, keys)

    def _on_peek(self, shard: int, _reply: Reply) -> None:
        self._woken = self._peeks.pop(shard)
        if self._leading:  # later keys cannot affect the pop, so their shards need not take part
            self._attempted_keys = self._keys[: self._peeked[shard][-1] + 1]
        self._wake()

    def _pass_on(self) -> None:
        woken, self._woken = self._woken, None
        if woken is not None:
            woken.pass_on()

    def _wake(self) -> None:
        """Stops waiting, because a key may have data or the wait must end."""
        self._drop_peeks()
        if self._pop is not None:
            self._pop.give_up(NULL_ARRAY)
        else:
            self._continue()

    def _drop_peeks(self) -> None:
        peeks, self._peeks = self._peeks, {}
        for peek in peeks.values():
            peek.leave()

    def _on_pop(self, reply: Reply) -> None:
        self._pop = None
        self._drop_peeks()
        if reply is NULL_ARRAY:
            self._continue()
        else:
            self._end(reply)

    # -- called for the client

    def give_up(self, reply: Reply) -> None:
        """Ends the wait with `reply`, on a timeout for example, unless an attempt in flight returns data."""
        if self._final_reply is None:
            self._final_reply = reply
            if self._peeks or self._pop is not None:
                self._wake()

    def leave(self) -> None:
        """Ends the wait of a client that has disconnected. An element that was popped for it is pushed back."""
        self._has_left = True
        self._pass_on()
        self._drop_peeks()
        if self._pop is not None:
            self._pop.leave()
            self._pop = None  # it refers back to this object
