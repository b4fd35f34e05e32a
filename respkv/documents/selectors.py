"""Evaluates a parsed path, within limits on its matches and its work.

A path is a sequence of *path selectors*. Each turns the nodes that the previous one has selected into new nodes. A
*JSON node* is a value with a link to its parent, from which its location can be derived.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, count, islice, repeat
from typing import Any, Final, Protocol, TypeAlias

from respkv.documents.codec import Json
from respkv.replies import errors

Location: TypeAlias = tuple[str | int, ...]
JsonNode: TypeAlias = tuple[Any, Any, Any]
"""A value, its name or index in its parent, and the parent's node. The last two are None at the root."""

NAME: Final = r"[-\w`~+#%$^\/:]+"
"""The regular expression for a member name that needs no quotes."""
MATCHES_MAX: Final = 1_000_000
WORK_MAX: Final = 10_000_000
"""The limit of a `Budget`, in units of about a microsecond: the time to visit one value."""
CONTAINERS: Final = frozenset({dict, list})
_CHECK_EVERY: Final = 1000


class Selector(Protocol):
    def select(self, parents: Iterable[JsonNode], evaluation: PathEvaluation) -> Iterator[JsonNode]:
        """Yields the nodes lazily. The caller accounts for them and for `parents`, and this for any other work."""


class Budget:
    """Limits the work of one operation on a document to `WORK_MAX`, and calls `check` about every millisecond."""

    __slots__ = ("_check", "_next_check", "_work")

    def __init__(self, check: Callable[[], None]) -> None:
        self._check = check
        self._work = 0
        self._next_check = _CHECK_EVERY

    def spend(self, work: int = 1) -> None:
        """Accounts for work. Raises RespError beyond the limit."""
        self._work += work
        if self._work >= self._next_check:
            if self._work > WORK_MAX:
                raise errors.generic("the operation takes too long on this document; use a narrower path")
            self._next_check = self._work + _CHECK_EVERY
            self._check()


class PathEvaluation(Budget):
    """One evaluation of a path, including the paths in its filters."""

    __slots__ = ("from_root", "root")

    def __init__(self, root: Json, check: Callable[[], None]) -> None:
        super().__init__(check)
        self.root = root
        self.from_root: dict[int, list[Json]] = {}
        """The matches of the `$` paths in filters, by the `id` of the path. They are the same for every candidate."""

    def nodes(self, selectors: Sequence[Selector], start: Json) -> list[JsonNode]:
        """Applies `selectors` in turn, from `start`."""
        nodes: list[JsonNode] = [(start, None, None)]
        for selector in selectors:
            parents, nodes = nodes, []
            for start in range(0, len(parents), _CHECK_EVERY):  # a call for each node would dominate the cost
                chunk = parents[start : start + _CHECK_EVERY]
                selected = selector.select(chunk, self)
                while len(found := [*islice(selected, _CHECK_EVERY)]) == _CHECK_EVERY and len(nodes) <= MATCHES_MAX:
                    nodes += found
                    self.spend(_CHECK_EVERY)
                nodes += found
                self.spend(len(chunk) + len(found))
                if len(nodes) > MATCHES_MAX:
                    raise errors.generic(f"the path matches more than {MATCHES_MAX} values; use a narrower path")
            if not nodes:
                break
        return nodes

    def location(self, node: JsonNode) -> Location:
        steps = []
        while node[2] is not None:
            steps.append(node[1])
            node = node[2]
        self.spend(1 + len(steps) // 4)
        return tuple(reversed(steps))


def children(node: JsonNode) -> Iterator[JsonNode]:
    value = node[0]
    if type(value) is dict:
        return zip(value.values(), value, repeat(node))
    return zip(value if type(value) is list else (), count(), repeat(node))


def resolve(value: Any, step: str | int) -> str | int | None:
    """Returns the name or the non-negative index that `step` selects in `value`, or None if there is none.

    As in Redis, an index before the start of an array selects its first element.
    """
    if isinstance(step, str):
        return step if type(value) is dict and step in value else None
    if type(value) is not list:
        return None
    index = step if step >= 0 else max(step + len(value), 0)
    return index if index < len(value) else None


@dataclass(frozen=True, slots=True)
class Steps:
    """`.a`, `[0]`, or a union such as `["a","b"]`."""

    steps: tuple[str | int, ...]

    def select(self, parents: Iterable[JsonNode], evaluation: PathEvaluation) -> Iterator[JsonNode]:
        steps, further = self.steps, len(self.steps) - 1
        for parent in parents:
            if further:
                evaluation.spend(further)
            for step in steps:
                if (found := resolve(parent[0], step)) is not None:
                    yield parent[0][found], found, parent


@dataclass(frozen=True, slots=True)
class Slice:
    """`[start:stop:stride]`"""

    start: int | None
    stop: int | None
    stride: int | None

    def select(self, parents: Iterable[JsonNode], evaluation: PathEvaluation) -> Iterator[JsonNode]:
        for parent in parents:
            if type(array := parent[0]) is list:
                for index in range(len(array))[self.start : self.stop : self.stride]:
                    yield array[index], index, parent


class Wildcard:
    """`*`"""

    def select(self, parents: Iterable[JsonNode], evaluation: PathEvaluation) -> Iterator[JsonNode]:
        return chain.from_iterable(map(children, parents))


@dataclass(frozen=True, slots=True)
class Descent:
    """`..`, which applies `selector` to a node and then to its descendants, in document order."""

    selector: Selector

    def select(self, parents: Iterable[JsonNode], evaluation: PathEvaluation) -> Iterator[JsonNode]:
        return self.selector.select(_containers(parents, evaluation), evaluation)


def _containers(nodes: Iterable[JsonNode], budget: Budget) -> Iterator[JsonNode]:
    """Yields the non-empty containers among `nodes` and their descendants, in document order."""
    pending, visited = [iter(nodes)], 0
    while pending:
        for node in pending[-1]:
            visited += 1
            if visited == _CHECK_EVERY:
                budget.spend(visited)
                visited = 0
            if type(node[0]) in CONTAINERS and node[0]:
                yield node
                pending.append(children(node))
                break
        else:
            pending.pop()
    budget.spend(visited)


def static_steps(selectors: Sequence[Selector]) -> tuple[str | int, ...] | None:
    """The names and indexes of a path that consists of single ones, or else None."""
    steps = tuple(each.steps[0] for each in selectors if isinstance(each, Steps) and len(each.steps) == 1)
    return steps if len(steps) == len(selectors) else None


def static_values(value: Any, steps: tuple[str | int, ...]) -> list[Json]:
    """The match of such a path, in a list that is empty if there is none."""
    for step in steps:
        if (found := resolve(value, step)) is None:
            return []
        value = value[found]
    return [value]
