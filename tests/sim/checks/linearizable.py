"""A linearizability checker for client histories, after Wing and Gong and Lowe's just-in-time variant.

See "Testing and Verifying Concurrent Objects" (Wing, Gong, 1993) and "Testing for linearizability" (Lowe, 2017). A
history is linearizable if every operation can be assigned an instant between its invocation and its completion such
that, in that order, every reply matches the specification (`checks.model`). Keys that no command uses together are
independent, so each group of keys is checked separately, which makes long histories cheap.

The search walks through a group's completions. A *configuration* is a state together with the pending operations that
have already taken effect. When an operation completes that has not taken effect, the configuration is extended with
pending operations until it has; if that is impossible, the search backtracks. Visited configurations are memoized. If
no path reaches the end, the history has a violation.

- An operation with an *unknown* outcome may take effect at any time after its invocation, or never. Those with equal
  arguments are interchangeable and only counted. Of two configurations that differ only in these counts, the one that
  has used fewer is kept.
- An *abandoned* blocking pop has an unknown outcome. If it pops an item, it may push that back once, at any later time.
- An operation that was *not applied* must have no effect. It is left out, so any effect that it had is a violation.
- Concurrent operations of one `session` (a pipeline) must take effect in order, except for two that each use a single
  `shard`, and not the same one.

The checker also requires two things that Redis users expect beyond linearizability: a read does not see later writes of
its own pipeline, and a key that was seen to be expired stays expired.

Many unknown operations have too many orders to try. If a short search decides nothing, a second one therefore tries
only the likely orders (`_InOrderSearch`). It can accept a history, but only the full search can reject one.

The work is bounded: a group that needs more than `steps_max` steps is reported as undecided, never as correct.
"""

from __future__ import annotations

import bisect
import heapq
import itertools
import random
from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final, Literal

from tests.sim.checks import model
from tests.sim.checks.model import Failure, State

FOREVER: Final = float("inf")
STEPS_MAX: Final = 200_000
SHOWN_MAX: Final = 40

Outcome = Literal["applied", "unknown", "not applied"]
NOT_APPLIED_CODES: Final = frozenset(("CLUSTERDOWN", "BUSY", "MISCONF", "EXECABORT", "CORRUPT", "DROPPED", "KILLED"))
UNKNOWN_CODES: Final = frozenset(("TIMEOUT",))
_POPS: Final = frozenset((b"BLPOP", b"BRPOP"))
_FILL_SEVERAL: Final = frozenset((b"BLMOVE", *model.TRANSACTIONS))


@dataclass(slots=True, eq=False)
class Operation:
    """One command of one client. Times are any increasing numbers; a pending operation has `completed` at `FOREVER`."""

    client: Any
    args: tuple[bytes, ...]
    invoked: float
    session: Any = None
    completed: float = FOREVER
    reply: Any = None
    outcome: Outcome = "unknown"
    shard: Hashable = None
    is_abandoned: bool = False  # its client has disconnected or got a timeout, while its node kept running

    def complete(self, at: float, reply: Any) -> None:
        """Records the reply: a value in the format of `model`, or a `Failure` whose code determines the outcome."""
        if isinstance(reply, Failure) and reply.code in UNKNOWN_CODES:
            return
        self.completed = at
        self.reply = reply
        failed = isinstance(reply, Failure) and reply.code in NOT_APPLIED_CODES
        self.outcome = "not applied" if failed else "applied"

    def __str__(self) -> str:
        words = " ".join(_short(arg) for arg in self.args)
        reply = {"unknown": "?", "not applied": "not applied"}.get(self.outcome) or _short(self.reply)
        end = "..." if self.completed == FOREVER else f"{self.completed:<10.6g}"
        return f"{self.invoked:>10.6g} - {end:<10} client {self.client!s:<4} {words}  ->  {reply}"


def _short(value: Any) -> str:
    text = value.decode("latin-1") if isinstance(value, bytes) else str(value)
    return text if len(text) <= 30 else f"{text[:12]}..({len(text)})..{text[-8:]}"


class History:
    """The operations of all clients. Call `invoke` when a command is sent and `Operation.complete` on its reply."""

    def __init__(self) -> None:
        self.operations: list[Operation] = []

    def invoke(self, client: Any, args: Iterable[bytes], at: float, session: Any = None) -> Operation:
        operation = Operation(client, tuple(args), at, session)
        self.operations.append(operation)
        return operation


@dataclass
class Violation:
    """An `operation` whose reply no order explains. `states` are the states possible before the `shown` operations."""

    keys: tuple[bytes, ...]
    operation: Operation
    states: list[State]
    shown: list[Operation]

    def __str__(self) -> str:
        names = ", ".join(key.decode("latin-1") for key in self.keys)
        lines = [f"not linearizable: key {names}; no order of these operations explains the one marked:"]
        lines += ["  before them: " + " or ".join(_state(self.keys, state) for state in self.states[:8])]
        for operation in self.shown[-SHOWN_MAX:]:
            lines.append(("> " if operation is self.operation else "  ") + str(operation))
        return "\n".join(lines)


def _state(keys: tuple[bytes, ...], state: State) -> str:
    return ", ".join(
        f"{key.decode('latin-1')} = {'absent' if value is None else _short(value[0]) + ' (expires)' * value[1]}"
        for key, value in zip(keys, state, strict=True)
    )


@dataclass
class Verdict:
    """The result of a check. A history passes if there are no violations and no group is undecided."""

    violations: list[Violation] = field(default_factory=list)
    undecided: list[tuple[bytes, ...]] = field(default_factory=list)
    checked: int = 0

    @property
    def is_linearizable(self) -> bool:
        return not self.violations and not self.undecided

    def __str__(self) -> str:
        parts = [str(violation) for violation in self.violations]
        parts += [f"undecided after too many steps: {keys}" for keys in self.undecided]
        return "\n\n".join(parts) or f"{self.checked} operations, linearizable"


def check(operations: Sequence[Operation], *, steps_max: int = STEPS_MAX, expiry: bool = True) -> Verdict:
    """Checks a history in which every key is initially absent. With `expiry`, a key with a TTL may always vanish."""
    verdict = Verdict()
    for keys, group in _groups(operations):
        verdict.checked += len(group)
        try:
            violation = _decide(keys, group, steps_max, expiry=expiry)
        except _StepLimit:
            verdict.undecided.append(keys)
        else:
            if violation is not None:
                verdict.violations.append(_minimize(violation, group, steps_max, expiry=expiry))
    return verdict


def _decide(keys: tuple[bytes, ...], group: list[Operation], steps_max: int, *, expiry: bool) -> Violation | None:
    """Returns the violation, or None if the group is linearizable. Raises _StepLimit."""
    with suppress(_StepLimit):
        return _Search(keys, group, steps_max // 50, expiry=expiry).run()
    with suppress(_StepLimit):
        if _InOrderSearch(keys, group, steps_max // 2, expiry=expiry).run() is None:
            return None
    return _Search(keys, group, steps_max, expiry=expiry).run()


def _minimize(violation: Violation, group: list[Operation], steps_max: int, *, expiry: bool) -> Violation:
    """Minimizes a violation by removing the reads that it does not depend on."""
    for operation in list(violation.shown):
        if operation is violation.operation or not model.changes_nothing(operation.args, operation.reply):
            continue
        rest = [other for other in group if other is not operation]
        try:
            found = _Search(violation.keys, rest, steps_max, expiry=expiry).run()
        except _StepLimit:
            continue
        if found is not None and found.operation is violation.operation:
            violation, group = found, rest
    return violation


def _groups(operations: Sequence[Operation]) -> Iterator[tuple[tuple[bytes, ...], list[Operation]]]:
    """Yields each group of keys that commands connect, directly or transitively, with the operations on it."""
    parent: dict[bytes, bytes] = {}

    def root(key: bytes) -> bytes:
        parent.setdefault(key, key)
        while parent[key] != key:
            parent[key] = key = parent[parent[key]]
        return key

    of_key: dict[bytes, list[tuple[int, Operation]]] = defaultdict(list)
    clears: list[tuple[int, Operation]] = []
    for number, operation in enumerate(operations):
        keys = model.keys_of(operation.args)
        if operation.outcome == "not applied":
            continue
        if operation.outcome == "unknown" and operation.args[0] in model.READS:
            continue
        for key in keys:
            parent[root(key)] = root(keys[0])
        (of_key[keys[0]] if keys else clears).append((number, operation))
    groups: dict[bytes, list[tuple[int, Operation]]] = defaultdict(list)
    members: dict[bytes, list[bytes]] = defaultdict(list)
    for key in parent:
        members[root(key)].append(key)
    for key, found in of_key.items():
        groups[root(key)] += found
    for key, group in groups.items():
        in_order = sorted(group + clears, key=lambda numbered: numbered[0])
        yield tuple(sorted(members[key])), [operation for _, operation in in_order]


class _StepLimit(Exception):
    """The search has exceeded its step limit."""


Used = tuple[int, ...]
Owed = tuple[model.Args, ...]  # the pushes that may undo the abandoned pops so far
Key = tuple[int, State, frozenset[int], Owed]
Node = tuple[int, State, frozenset[int], Owed, Used]


def _at_most(one: Used, other: Used) -> bool:
    """Returns whether no count in `one` exceeds that in `other`. Missing trailing counts are 0."""
    return len(one) <= len(other) and all(a <= b for a, b in zip(one, other, strict=False))


def _strings_in(reply: Any) -> Iterator[bytes]:
    if isinstance(reply, bytes):
        yield reply
    elif isinstance(reply, list | tuple):
        for each in reply:
            yield from _strings_in(each)


def _anonymous(operations: list[Operation]) -> dict[int, tuple[bytes, ...]]:
    """Returns the operations' arguments, with every value that no reply reveals replaced by a placeholder of its
    length.

    Such values are indistinguishable, and merging them greatly reduces the number of states. If any command reveals
    parts of values, nothing is replaced.
    """
    if any(operation.args[0] in model.PARTIAL for operation in operations):
        return {id(operation): operation.args for operation in operations}
    seen = b"\0".join(value for operation in operations for value in _strings_in(operation.reply))
    names = {key for operation in operations for key in model.keys_of(operation.args)}

    def shown(arg: bytes) -> bytes:
        hidden = len(arg) > 1 and arg[:1].isalpha() and not arg.isalpha() and arg not in seen
        hidden = hidden and arg.removesuffix(b"*") not in names
        return b"?" * len(arg) if hidden else arg

    return {id(op): (op.args[0], *map(shown, op.args[1:])) for op in operations}


def _as_served(pop: Operation, args: tuple[bytes, ...], operations: list[Operation]) -> tuple[bytes, ...]:
    """Returns a blocking pop without the keys that one concurrent operation may have filled together with its own.

    As Redis documents, the pop is then served from the key that was filled first, not from the first that it names.
    """
    if args[0] not in _POPS or not isinstance(pop.reply, list):
        return args
    served, filled = pop.reply[0], set()
    for other in operations:
        if other.args[0] in _FILL_SEVERAL and other.invoked <= pop.completed and pop.invoked <= other.completed:
            keys = model.keys_of(other.args)
            filled.update(keys if served in keys else ())
    return (args[0], *(key for key in args[1:-1] if key == served or key not in filled), args[-1])


@dataclass(slots=True)
class _Return:
    """The completion of one operation, with each session's pending operations and the unknown ones available then."""

    number: int
    lines: list[list[int]]
    available: list[int]
    quiet: bool


class _Frontier:
    """The untried alternatives, by position in the history.

    Unknown operations can be combined in too many ways to exhaust a dead end before backtracking. The search
    therefore resumes at a random position, mostly a recent one, with the fewest `uses` of unknown operations there.
    """

    def __init__(self) -> None:
        self.furthest = 0
        self._heaps: dict[int, list[tuple[int, int, Iterator[Node]]]] = {}
        self._positions: list[int] = []  # those with a heap, in order
        self._newest_first = itertools.count(0, -1)
        self._rng = random.Random(0)

    def add(self, position: int, uses: int, nodes: Iterator[Node]) -> None:
        self.furthest = max(self.furthest, position)
        if position not in self._heaps:
            bisect.insort(self._positions, position)
        heapq.heappush(self._heaps.setdefault(position, []), (uses, next(self._newest_first), nodes))

    def pop(self) -> Node | None:
        """Returns an alternative, or None if all have been tried."""
        while positions := self._positions:
            back = int((len(positions) + 1) ** self._rng.random() ** 2)
            heap = self._heaps[positions[-back]]
            if node := next(heap[0][2], None):
                return node
            heapq.heappop(heap)
            if not heap:
                del self._heaps[positions.pop(-back)]
        return None


class _Search:
    """The search of one group of keys. It applies operations as late, and unknown ones as rarely, as it can."""

    def __init__(self, keys: tuple[bytes, ...], operations: list[Operation], steps_max: int, *, expiry: bool) -> None:
        self._keys = keys
        self._expiry = expiry
        self._operations = sorted(operations, key=lambda operation: operation.invoked)
        anonymous = _anonymous(self._operations)
        self._args = [_as_served(each, anonymous[id(each)], operations) for each in self._operations]
        self._has_no_effect = [model.changes_nothing(operation.args, operation.reply) for operation in self._operations]
        self._steps_left = steps_max
        self._classes: list[tuple[model.Args, bool]] = []  # the arguments, and whether it is an abandoned pop
        self._returns = list(self._list_returns())
        self._seen: dict[Key, list[Used]] = {}
        self._cache: dict[tuple[State, tuple[bytes, ...]], list[tuple[State, Any]]] = {}

    def _list_returns(self) -> Iterator[_Return]:
        events = [(operation.invoked, False, number) for number, operation in enumerate(self._operations)]
        events += [
            (operation.completed, True, number)
            for number, operation in enumerate(self._operations)
            if operation.outcome == "applied"
        ]
        lines: dict[Any, list[int]] = {}
        classes: dict[tuple[model.Args, bool], int] = {}
        available: list[int] = []
        quiet = True
        for _, is_return, number in sorted(events):
            operation = self._operations[number]
            line = (operation.session,) if operation.session is not None else number
            if is_return:
                yield _Return(number, [list(open_) for open_ in lines.values()], list(available), quiet)
                lines[line].remove(number)
                if not lines[line]:
                    del lines[line]
                quiet = not lines
            elif operation.outcome == "applied":
                lines.setdefault(line, []).append(number)
            else:
                class_ = self._class_of(number)
                position = classes.setdefault(class_, len(classes))
                if position == len(available):
                    available.append(0)
                    self._classes.append(class_)
                available[position] += 1

    def _class_of(self, number: int) -> tuple[model.Args, bool]:
        operation = self._operations[number]
        return self._args[number], operation.is_abandoned and operation.args[0] in _POPS

    def run(self) -> Violation | None:
        """Returns the violation, or None if the group is linearizable. Raises _StepLimit."""
        start: State = (None,) * len(self._keys)
        frontier = _Frontier()
        node: Node | None = (0, start, frozenset(), (), ())
        while node is not None:
            self._steps_left -= 1
            if self._steps_left < 0:
                raise _StepLimit
            if node[0] == len(self._returns):
                return None
            node = self._visit(node, frontier) or frontier.pop()
        return self._explain(frontier.furthest)

    def _visit(self, node: Node, frontier: _Frontier) -> Node | None:
        """Returns the most promising successor that needs no unknown operation, and adds the others to `frontier`."""
        position, state, done, owed, used = node
        done = self._take_reads(position, state, done)
        if not self._is_new((position, state, done, owed), used):
            return None
        if (number := self._returns[position].number) in done:
            return position + 1, state, done - {number}, owed, used
        node = position, state, done, owed, used
        known = self._with_known(node)
        frontier.add(position, sum(used) + 1, self._with_unknown(node))
        frontier.add(position, sum(used), known)
        return next(known, None)

    def _is_new(self, key: Key, used: Used) -> bool:
        """Returns False if this configuration was already visited with no more uses of unknown operations."""
        known = self._seen.setdefault(key, [])
        if any(_at_most(other, used) for other in known):
            return False
        known.append(used)
        return True

    def _candidates_at(self, position: int, done: frozenset[int]) -> Iterator[int]:
        """Yields the operations that may take effect next: those that wait for no earlier one of their session."""
        for line in self._returns[position].lines:
            busy: set[Hashable] = set()
            for number in line:
                if number in done:
                    continue
                shard = self._operations[number].shard
                if not busy or (shard is not None and shard not in busy):
                    yield number
                if shard is None:
                    break
                busy.add(shard)

    def _take_reads(self, position: int, state: State, done: frozenset[int]) -> frozenset[int]:
        """Applies every pending read that matches the state immediately, because deferring it cannot help."""
        while taken := [
            n for n in self._candidates_at(position, done) if self._has_no_effect[n] and self._fits(n, state)
        ]:
            done = done.union(taken)
        return done

    def _fits(self, number: int, state: State) -> bool:
        expected = self._operations[number].reply
        return any(after == state and reply == expected for after, reply in self._step(state, self._args[number]))

    def _with_known(self, node: Node) -> Iterator[Node]:
        """Yields the configurations after one more pending operation, in the order of their completions."""
        position, state, done, owed, used = node
        for number in sorted(self._candidates_at(position, done), key=lambda each: self._operations[each].completed):
            for after, reply in self._step(state, self._args[number]):
                if reply == self._operations[number].reply:
                    yield position, after, done | {number}, owed, used

    def _with_unknown(self, node: Node) -> Iterator[Node]:
        """Yields the configurations after one more unknown operation, newest first, or after an owed push."""
        position, state, done, owed, used = node
        yield from self._with_owed(node)
        for class_, available in reversed(list(enumerate(self._returns[position].available))):
            counts = (*used, *[0] * (class_ + 1 - len(used)))
            if counts[class_] < available:
                more = (*counts[:class_], counts[class_] + 1, *counts[class_ + 1 :])
                for after, pushes in self._effects(state, *self._classes[class_]):
                    yield position, after, done, tuple(sorted(owed + pushes)), more

    def _with_owed(self, node: Node) -> Iterator[Node]:
        position, state, done, owed, used = node
        for at, push in enumerate(owed):
            for after, _ in self._step(state, push):
                yield position, after, done, owed[:at] + owed[at + 1 :], used

    def _effects(self, state: State, args: model.Args, is_abandoned_pop: bool) -> Iterator[tuple[State, Owed]]:
        """Yields each other state that an unknown operation can lead to, with the push that may then undo it."""
        if not is_abandoned_pop:
            yield from ((after, ()) for after, _ in self._step(state, args) if after != state)
            return
        push = b"LPUSH" if args[0] == b"BLPOP" else b"RPUSH"
        for key in model.keys_of(args):  # any of them may have been filled first
            for after, reply in self._step(state, (args[0], key, args[-1])):
                if reply is not None:
                    yield after, ((push, *reply),)

    def _step(self, state: State, args: tuple[bytes, ...]) -> list[tuple[State, Any]]:
        key = (state, args)
        found = self._cache.get(key)
        if found is None:
            found = list(model.outcomes(self._keys, state, args, expiry=self._expiry))
            self._cache[key] = found
        return found

    def _explain(self, furthest: int) -> Violation:
        """Builds a violation from the operations since the last moment when none with a known outcome was pending."""
        operation = self._operations[self._returns[furthest].number]
        quiet = max(position for position in range(furthest + 1) if self._returns[position].quiet)
        states = list({state for position, state, *_ in self._seen if position == quiet})
        since = self._operations[self._returns[quiet - 1].number].completed if quiet else float("-inf")
        shown = [
            other
            for other in self._operations
            if (other.completed > since or other.outcome == "unknown") and other.invoked <= operation.completed
        ]
        return Violation(self._keys, operation, states, shown)


class _InOrderSearch(_Search):
    """A search in which unknown operations take effect in the order of their invocations, or never.

    A value is *traced* if only one operation names it and a reply reveals it. The search neither skips the unknown
    operation that writes such a value, nor lets one remove it before that reply. `Used` holds a single number: how many
    unknown operations have been applied or skipped.
    """

    def __init__(self, keys: tuple[bytes, ...], operations: list[Operation], steps_max: int, *, expiry: bool) -> None:
        super().__init__(keys, operations, steps_max, expiry=expiry)
        self._unknown = [number for number, each in enumerate(self._operations) if each.outcome == "unknown"]
        named = Counter(arg for operation in operations for arg in operation.args[1:])
        self._last_revealed_at = {  # the position of that reply, by traced value
            value: position
            for position, each in enumerate(self._returns)
            for value in _strings_in(self._operations[each.number].reply)
            if named[value] == 1
        }

    def _with_unknown(self, node: Node) -> Iterator[Node]:
        position, state, done, owed, used = node
        yield from self._with_owed(node)
        needed = {value for value in _strings_in(state) if self._last_revealed_at.get(value, -1) >= position}
        needed.difference_update(_strings_in([self._operations[number].reply for number in done]))
        for at in range(sum(used), sum(self._returns[position].available)):
            number = self._unknown[at]
            for after, pushes in self._effects(state, *self._class_of(number)):
                if needed.issubset(_strings_in((after, pushes))):
                    yield position, after, done, tuple(sorted(owed + pushes)), (at + 1,)
            if not self._last_revealed_at.keys().isdisjoint(self._args[number]):
                return
