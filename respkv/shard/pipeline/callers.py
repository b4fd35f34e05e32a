"""The receivers of a shard's replies, and the functions by which server code submits its own operations."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from respkv.replies.reply import Reply, RespError
from respkv.shard.overload.costs import Signature
from respkv.storage.fetching import Fetch

OnReply = Callable[[Any], object]
OnError = Callable[[RespError], object]


class RemoteClient(NamedTuple):
    """The client of the command at `position` in a request that `node` has forwarded, or in its round."""

    node: str
    request: int
    position: int
    is_round: bool = False


class Caller:
    """A receiver of replies: a connection's pipeline, a command that spans shards, or another node.

    This base class discards its replies. Server code needs no caller of its own: it uses `ShardHandle.submit`,
    `ShardHandle.query` or `gather`.

    Attributes:
        pending: the number of unfinished batches and reads. `done` is called when it reaches zero.
        handles: the shards to which this caller has submitted writes, each as the `owner` of its `Batcher`.
        size: the size of its commands in bytes, for back-pressure.
        on_overdue: if set, it gets the `-TIMEOUT` of a write that is in flight at its deadline, and the caller keeps
            waiting. The write itself fails with `-TIMEOUT` only if its outcome cannot be found out any more.
    """

    __slots__ = ("handles", "pending", "size")

    on_overdue: OnError | None = None

    def __init__(self, size: int = 0) -> None:
        self.pending = 0
        self.handles: list[Any] = []
        self.size = size

    @property
    def client(self) -> Any:
        """Where the commands come from: a connection, or the name of a node."""
        return ""

    @property
    def senders(self) -> Sequence[Any]:
        """Those whose commands must keep their order: usually the `client`."""
        return (self.client,)

    @property
    def pipeline(self) -> Sequence[list[bytes]]:
        """All commands of a client's pipeline batch, as it has sent them. They may be in several batches of a shard."""
        return ()

    def client_of(self, token: int) -> Any:
        """Returns the client of the command that was submitted with `token`."""
        return self.client

    def origin_of(self, token: int) -> Any:
        """Works like `client_of`, but returns a `RemoteClient` for a forwarded command."""
        return self.client_of(token)

    def sender_of(self, token: int) -> Any:
        """Returns the one of `senders` that has submitted the command with `token`."""
        return self.senders[0]

    def separate(self, token: int) -> Sink:
        """Returns the new sink of a command that moves to another batch, for which no other sender must wait."""
        return self, token

    def put(self, token: int, value: Reply) -> None:
        """Receives the reply to the command that was submitted with `token`."""

    def fail_command(self, token: int, error: RespError) -> None:
        """Receives the error for a command that the shard refused, or that timed out."""
        self.put(token, error)

    def prepared(self, token: int, value: Reply, check: Callable[[], None]) -> Reply:
        """Does slow work on a possibly large reply, such as encoding it, in advance. Returns the value for `put`.

        An implementation calls `check` regularly, which lets the event loop run.
        """
        return value

    def fail(self, ok: bytes, error: RespError) -> None:
        """Replaces each provisional reply of a plain SET, which is the object `ok`, with `error`."""

    def confirm(self, ok: bytes) -> None:
        """Tells a caller that waits for further batches that the provisional replies which are `ok` are final."""

    def done(self) -> None:
        """Called when every command has its reply."""

    def expect(self, value_bytes: int) -> None:
        """Tells the caller that a reply will hold a value of `value_bytes`, which takes time to read and transfer."""

    def postpone(self) -> None:
        """Tells the caller that its replies will take at least another second, so that it can extend its timeout."""

    def declines(self, token: int) -> bool:
        """Whether the read that was submitted with `token` needs no reply, because it will be submitted again."""
        return False

    def takes_back(self, token: int) -> bool:
        """Offers the caller its commands from `token` on, unexecuted. Returns whether it will submit them again."""
        return False

    def on_cost(self, signature: Signature, cost_s: float) -> None:
        """Tells the caller the measured cost of one of its commands."""

    def on_disk_wait(self) -> None:
        """Tells the caller that its commands wait for the disk for longer than a single fetch should take."""


Sink = tuple[Caller, int]
"""The destination of a reply: the caller and its token for the command."""


def finish(caller: Caller) -> None:
    caller.pending -= 1
    if caller.pending == 0:
        caller.done()


Entrance = Callable[[Caller, int, list[bytes]], None]
"""The `write` or `read` method of a shard."""


class _Operation(Caller):
    """Receives the outcome for `submit`."""

    __slots__ = ("_client", "_on_failure", "_on_outcome", "_outcome", "on_overdue")

    def __init__(
        self, size: int, client: Any, on_reply: OnReply | None, on_failure: OnError | None, on_overdue: OnError | None
    ) -> None:
        super().__init__(size)
        self._client = "" if client is None else client
        self._on_outcome: OnReply | None = on_reply
        self._on_failure = on_failure or on_reply
        self.on_overdue = on_overdue
        self._outcome: Reply = None

    @property
    def client(self) -> Any:
        return self._client

    def put(self, token: int, value: Reply) -> None:
        self._outcome = value

    def fail_command(self, token: int, error: RespError) -> None:
        self._outcome, self._on_outcome = error, self._on_failure

    def done(self) -> None:
        if self._on_outcome is not None:
            self._on_outcome(self._outcome)


def submit(
    enter: Entrance,
    args: list[bytes],
    on_reply: OnReply | None,
    client: Any = None,
    on_failure: OnError | None = None,
    on_overdue: OnError | None = None,
    handles: list[Any] | None = None,
) -> None:
    """Submits one operation, as `ShardHandle.submit` describes.

    If the operation belongs to a client's pipeline, pass the pipeline's `handles`, so that later reads wait for it.
    """
    caller = _Operation(sum(map(len, args)), client, on_reply, on_failure, on_overdue)
    if handles is not None:
        caller.handles = handles
    caller.pending = 1  # keeps the callback out of the read path, which would catch its exceptions and reply again
    enter(caller, 0, args)
    finish(caller)


Keep = Callable[[int, Any], Any] | None
"""Gets the index of an operation and its reply, as soon as that arrives. Returns the value to keep in its place."""


class _Replies(Caller):
    """Collects the replies for `gather`."""

    __slots__ = ("_client", "_keep", "_on_replies", "_replies")

    def __init__(self, count: int, on_replies: OnReply, client: Any, size: int, keep: Keep) -> None:
        super().__init__(size)
        self._replies: list[Reply] = [None] * count
        self._on_replies = on_replies
        self._client = client
        self._keep = keep

    @property
    def client(self) -> Any:
        return self._client

    def put(self, token: int, value: Reply) -> None:
        self._replies[token] = value if self._keep is None else self._keep(token, value)

    def done(self) -> None:
        self._on_replies(self._replies)


def gather(
    operations: Sequence[tuple[Entrance, list[bytes]]],
    on_replies: OnReply,
    client: Any = "",
    handles: list[Any] | None = None,
    size: int = 0,
    keep: Keep = None,
) -> None:
    """Submits several operations, each given as `(handle.write, args)` or `(handle.read, args)`, to any shards.

    `on_replies` is called once, with the reply or error of each in the same order, possibly before this returns.
    `handles` is as for `submit`, and `size` is what each operation counts for in its shard's back-pressure.
    """
    caller = _Replies(len(operations), on_replies, client, size, keep)
    if handles is not None:
        caller.handles = handles
    caller.pending = 1  # a read may be answered before the next operation is submitted
    for token, (enter, args) in enumerate(operations):
        enter(caller, token, args)
    finish(caller)


def awaited(start: Callable[[OnReply], object]) -> asyncio.Future[Any]:
    """Calls `start` with a callback, as `submit` and `gather` take one, and returns a future of what that receives."""
    future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    start(lambda reply: None if future.cancelled() else future.set_result(reply))
    return future


def fetched(fetch: Fetch) -> asyncio.Future[None]:
    """Returns a future that is done when `fetch` is."""
    return awaited(lambda resume: fetch.then(lambda: resume(None)))
