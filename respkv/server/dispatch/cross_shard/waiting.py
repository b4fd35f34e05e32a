"""Waits for a blocking command whose keys are on several shards, such as BLMOVE or BRPOP on several queues.

The command is attempted as a cross-shard transaction, in which it does not block. If it returns nothing, a *peek* is
registered with each of its shards: a waiter that only signals that a key has data. That signal triggers the next
attempt. A peek pops nothing, so no element can be lost or delivered twice, but another client may take the element
first.

A command that pops from its first non-empty key, such as BLPOP, needs no transaction for its *leading keys*: its first
key, and those directly after it that are on the same shard. It waits for them as an ordinary blocked client, in arrival
order.

Unlike a multi-step command, it is no generator: a timeout, a disconnect or a handover may interrupt any of its waits.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import takewhile
from typing import Any

from respkv import errors
from respkv.commands.streams.streams import reading_of
from respkv.commands.waiting import Wait, undo_pop_command, with_keys, with_streams
from respkv.reply import NULL_ARRAY, Reply, RespError
from respkv.server.dispatch.blocking import Arrival, ShardWait
from respkv.server.dispatch.call import Call
from respkv.server.dispatch.cross_shard.route import CrossShardRoute
from respkv.server.dispatch.hooks import for_shard
from respkv.server.dispatch.multi_step import MultiStepCall, first_error
from respkv.shard.cross_shard.steps import StreamStart, step_args
from respkv.shard.pipeline.undelivered import log_undelivered
from respkv.shard.protocol.blocking import PEEK_OP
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
        self._peeks: list[ShardWait] = []
        self.has_checked_keys = False  # an attempt has been submitted
        self._final_reply: Reply = None  # set once the wait must end
        self._has_left = False
        self._start()

    def _start(self) -> None:
        if self._leading:
            handle, pop, done = self._router.handle_of(self._leading[0]), self._pop_command(), self._on_first_pop
            handle.blocked.undelivered.track_pop(
                pop, handle.write, pop, done, self._call.connection, on_failure=done, on_overdue=self._fail
            )
        elif self._call.spec.is_readonly and not {b"$", b"+"}.isdisjoint(reading_of(self.args).ids):  # XREAD
            steps = [step_args(StreamStart(*stream)) for stream in self._streams()]
            commands = [sent_by(self._database, b"", step) for step in steps]
            self._call.run(self._route.transact(self._call, commands), self._on_stream_starts)
        else:
            self._attempt()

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

    def _on_first_pop(self, reply: Reply) -> None:
        if reply is not NULL_ARRAY:
            self._end(reply)
        elif self._has_left or self._final_reply is not None:
            self._continue()
        else:
            self._register()

    def _continue(self) -> None:
        """Attempts the command, unless the wait is over.

        A command that has timed out before its first attempt is still attempted once, in case a key has data.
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
        self.has_checked_keys = True
        if not self._leading:  # it moves an element or reads streams, so there is nothing to push back
            self._call.run(self._route.run_command(self._call, self.args), self._on_attempt)
            return
        release = self._router.handle_of(self._leading[0]).blocked.undelivered.hold(self.args)

        def done(reply: Reply) -> None:
            release()
            if isinstance(reply, RespError) and errors.is_outcome_unknown(reply):
                log_undelivered(sent_by(self._database, b"", self.args), reply)
            self._on_attempt(reply)

        self._call.run(self._route.run_command(self._call, self.args, on_overdue=self._fail), done)

    def _fail(self, error: RespError) -> None:
        """Ends the wait with the `-TIMEOUT` of a request in flight. What that request pops is pushed back."""
        self._end(error)
        self._has_left = True

    def _on_attempt(self, reply: Reply) -> None:
        if reply is not None and reply is not NULL_ARRAY:
            self._end(reply)
        elif self._has_left or self._final_reply is not None:
            self._end(self._final_reply)
        else:
            self._register()

    def _end(self, reply: Reply) -> None:
        if not self._has_left:
            self._answer(reply)
        elif (back := undo_pop_command(self.args, reply)) is not None:
            self._router.handle_of(back[1]).blocked.restore(sent_by(self._database, b"", back))

    # -- waiting between attempts

    def _register(self) -> None:
        wait = partial(ShardWait, self._call.connection, arrival=self._arrival)
        if self._leading:
            self._pop = wait(self._router.handle_of(self._leading[0]), self._pop_command(), answer=self._on_pop)
        by_shard: dict[int, list[int]] = {}
        for index in range(len(self._leading), len(self._keys)):
            by_shard.setdefault(self._router.shard_of(self._keys[index]), []).append(index)
        for shard, indexes in by_shard.items():
            peek = sent_by(self._database, b"", [PEEK_OP, *self._waiting_for(indexes)])
            self._peeks.append(wait(self._router.handles[shard], peek, answer=lambda _reply: self._wake()))

    def _waiting_for(self, indexes: list[int]) -> list[bytes]:
        """Returns a blocking command that waits for the same data as this one, but only on its keys at `indexes`."""
        if self._call.spec.routing.reads_streams:
            streams = self._streams()
            return with_streams(self.args, [streams[index] for index in indexes])
        keys = [self._keys[index] for index in indexes]
        return [b"BLPOP", *keys, b"0"] if self._call.spec.routing.moves_element else with_keys(self.args, keys)

    def _wake(self) -> None:
        """Stops waiting, because a key may have data or the wait must end."""
        self._drop_peeks()
        if self._pop is not None:
            self._pop.give_up(NULL_ARRAY)
        else:
            self._continue()

    def _drop_peeks(self) -> None:
        peeks, self._peeks = self._peeks, []
        for peek in peeks:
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
            if self._peeks:
                self._wake()

    def leave(self) -> None:
        """Ends the wait of a client that has disconnected. An element that was popped for it is pushed back."""
        self._has_left = True
        self._drop_peeks()
        if self._pop is not None:
            self._pop.leave()
