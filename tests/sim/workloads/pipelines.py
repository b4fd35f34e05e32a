"""Checks that one Redis could have given the replies to the pipelines of all connections.

Every request appends its label to some *logs*, which are strings on different shards, reads some, or publishes the
label. A log's final value orders its writes, and each read falls between two of them. These orders and that of each
connection must form no cycle (Kingsbury and Alvaro, "Elle", VLDB 2020, section 3).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise
from typing import TYPE_CHECKING, Any

from tests.sim.checks.linearizable import Outcome
from tests.sim.workloads.client_tasks import SLOTS_USED, ClientTask, Command, Steps, key_in, outcome_of, words

if TYPE_CHECKING:
    from tests.sim.world import World

CHANNEL = b"pipelines"
REQUESTS_PER_LOG = 100  # new logs then take over, which bounds the size of a value
# The log in ARGV[2] is not declared, so the script may turn out to need another shard.
_APPEND = b"redis.call('APPEND', KEYS[1], ARGV[1]) return redis.call('GET', ARGV[2])"
_READ = b"return redis.call('GET', ARGV[1])"


@dataclass(eq=False)
class Request:
    """A command, script or transaction. `reads` maps each log that it has read to the labels that it found there."""

    label: int
    client: str
    commands: list[Command] = field(default_factory=list)
    writes: list[bytes] = field(default_factory=list)
    reads: dict[bytes, list[int]] = field(default_factory=dict)
    outcome: Outcome = "unknown"

    def __str__(self) -> str:
        shown = b"; ".join(b" ".join(word for word in each if word not in (_APPEND, _READ)) for each in self.commands)
        return f"{self.label} of {self.client} ({shown.decode()}: {self.outcome})"


def _labels(value: bytes | None) -> list[int]:
    return list(map(int, (value or b"").split()))


class PipelineHistory:
    """The requests of all connections. `sequences` has lists of requests that must take effect in that order."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.requests: list[Request] = []
        self.sequences: list[list[Request]] = []

    def add(self, client: str) -> Request:
        self.requests.append(Request(len(self.requests), client))
        return self.requests[-1]

    def logs_at(self, label: int) -> list[bytes]:
        return [key_in(self._world, slot, f"shared{label // REQUESTS_PER_LOG}") for slot in range(SLOTS_USED)]

    @property
    def logs(self) -> list[bytes]:
        return [log for label in range(0, len(self.requests), REQUESTS_PER_LOG) for log in self.logs_at(label)]

    def violations(self, final: Mapping[bytes, bytes | None]) -> Iterator[str]:
        orders = {log: _labels(value) for log, value in final.items()}
        problems = [problem for request in self.requests for problem in _check_effects(request, orders)]
        yield from problems
        if not problems:
            try:
                TopologicalSorter(self._predecessors(orders)).prepare()
            except CycleError as error:
                cycle = (str(self.requests[label]) for label in error.args[1])
                yield "\n".join(["no order of all requests explains the replies; each precedes the next:", *cycle])

    def _predecessors(self, orders: Mapping[bytes, list[int]]) -> dict[int, set[int]]:
        # A request with an unknown outcome may take effect after later ones.
        chains = [[each.label for each in sequence if each.outcome == "applied"] for sequence in self.sequences]
        chains += orders.values()
        for request in self.requests:
            for log, found in request.reads.items():
                chains.append([*found[-1:], request.label, *orders[log][len(found) :][:1]])
        predecessors = defaultdict(set)
        for chain in chains:
            for earlier, later in pairwise(chain):
                if earlier != later:
                    predecessors[later].add(earlier)
        return predecessors


def _check_effects(request: Request, orders: Mapping[bytes, list[int]]) -> Iterator[str]:
    counts = {orders[log].count(request.label) for log in request.writes}
    allowed = {"applied": [{1}], "not applied": [{0}]}.get(request.outcome, [{0}, {1}])
    if counts and counts not in allowed:
        yield f"request {request} has taken effect {sorted(counts)} times"
    for log, found in request.reads.items():
        if orders[log][: len(found)] != found:
            yield f"request {request} has read {found}, but {log.decode()} ends up as {orders[log]}"


class Pipeliner(ClientTask):
    """Sends pipelines of all kinds of request."""

    def __init__(self, world: World, name: str, history: PipelineHistory) -> None:
        super().__init__(world, name)
        self._history = history

    def use_connection(self) -> Steps[None]:
        self._history.sequences.append(sent := [])
        while not self.should_stop and self.rng.random() > 0.05:
            pipeline = self._pipeline()
            sent += [request for request, _ in pipeline]
            yield from self.send_in_packets([command for request, _ in pipeline for command in request.commands])
            for request, read in pipeline:
                reply = (yield from self.replies(len(request.commands)))[-1]
                _complete(request, read, reply)
            yield self.think_s()

    def _pipeline(self) -> list[tuple[Request, bytes | None]]:
        kinds = self.rng.choice((range(2), range(5), range(11), range(11)))  # reads, plain commands, or anything
        return [self._request(self.rng.choice(kinds)) for _ in range(self.rng.choice((2, 3, 6, 12)))]

    def _request(self, kind: int) -> tuple[Request, bytes | None]:
        """Returns a new request, and the log whose value is its reply or the last element of that."""
        request = self._history.add(str(self))
        logs, label = self._history.logs_at(request.label), b"%d " % request.label
        own, other = self.rng.sample(logs, 2)
        any_log, publish = self.rng.choice((own, own, other)), words("PUBLISH", CHANNEL, label)
        append, script = words("APPEND", own, label), words("EVAL", _APPEND, 1, own, label, any_log)
        multi, execute = words("MULTI"), words("EXEC")
        request.commands, request.writes, read = [
            ([words("GET", own)], [], own),
            ([words("MGET", own, any_log)], [], any_log),
            ([append], [own], None),
            ([append], [own], None),
            ([publish], [], None),
            ([script], [own], any_log),
            ([words("EVAL_RO", _READ, 1, own, any_log)], [], any_log),
            ([multi, append, words("GET", any_log), execute], [own], any_log),
            ([multi, append, publish, words("APPEND", other, label), execute], [own, other], None),
            ([multi, publish, script, execute], [own], any_log),
            ([multi, append, publish, execute], [own], None),
        ][kind]
        return request, read


class WaitingPipeliner(Pipeliner):
    """Follows each request with a WAIT or WAITAOF that its commit implies."""

    def _pipeline(self) -> list[tuple[Request, bytes | None]]:
        wait = words(self.rng.choice(("WAIT 0 0", "WAIT 1 0", "WAIT 1 100", "WAITAOF 1 1 100")))
        pipeline = []
        for request in super()._pipeline():
            waiting = self._history.add(str(self))
            waiting.commands.append(wait)
            pipeline += [request, (waiting, None)]
        return pipeline


def _complete(request: Request, read: bytes | None, reply: Any) -> None:
    request.outcome = outcome_of(reply)
    if read is not None and request.outcome == "applied":
        request.reads[read] = _labels(reply[-1] if isinstance(reply, list) else reply)


class PipelineListener(ClientTask):
    """Reads the logs as soon as it gets a message, which must follow its publisher's earlier requests."""

    def __init__(self, world: World, name: str, history: PipelineHistory) -> None:
        super().__init__(world, name)
        self._history = history
        self._heard: list[Request] = []

    def use_connection(self) -> Steps[None]:
        yield from self.call(words("HELLO 3"), words("SUBSCRIBE", CHANNEL))
        while not self.should_stop:
            if not self._heard:
                yield from self.await_push(1.0)
                continue
            published, self._heard = self._heard[-1], []
            logs = self.rng.sample(self._history.logs_at(published.label), SLOTS_USED)
            reads = [self._history.add(str(self)) for _ in logs]
            self._history.sequences.append([published, *reads])
            for request, log in zip(reads, logs, strict=True):
                request.commands.append(words("GET", log))
            self.send(*(request.commands[0] for request in reads))
            for request, log in zip(reads, logs, strict=True):
                _complete(request, log, (yield from self.reply()))

    def on_push(self, message: list[Any]) -> None:
        self._heard.append(self._history.requests[int(message[2])])
