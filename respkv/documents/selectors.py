"""Evaluates a parsed path, within limits on its matches and its work.

A path is a sequence of *path selectors*. Each turns the nodes that the previous one has selected into new nodes. A
*JSON node* is a value with a link to its parent, from which its location can be derived.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final, Protocol, TypeAlias

from respkv import errors
from respkv.documents.codec import Json

Location: TypeAlias = tuple[str | int, ...]
JsonNode: TypeAlias = tuple[Any, Any, Any]
"""A value, its name or index in its parent, and the parent's node. The last two are None at the root."""

NAME: Final = r"[-\w`~+#%$^\/:]+"
"""The regular expression for a member name that needs no quotes."""
MATCHES_MAX: Final = 1_000_000
WORK_MAX: Final = 10_000_000
"""The limit of a `Budget`, in units of about a microsecond: the time to visit one value."""
_CHECK_EVERY: Final = 1000


class Selector(Protocol):
    def select(self, node: JsonNode, evaluation: PathEvaluation) -> Iterator[JsonNode]: ...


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
            for parent in parents:
                self.spend()
                for node in selector.select(parent, self):
                    self.spend()
                    nodes.append(node)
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
        for name, child in value.items():
            yield child, name, node
    elif type(value) is list:
        for index, child in enumerate(value):
            yield child, index, node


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

    def select(self, node: JsonNode, evaluation: PathEvaluation) -> Iterator[JsonNode]:
        evaluation.spend(len(self.steps) - 1)
        for step in self.steps:
            if (found := resolve(node[0], step)) is not None:
                yield node[0][found], found, node


@dataclass(frozen=True, slots=True)
class Slice:
    """`[start:stop:stride]`"""

    start: int | None
    stop: int | None
    stride: int | None

    def select(self, node: JsonNode, evaluation: PathEvaluation) -> Iterator[JsonNode]:
        if type(node[0]) is list:
            for index in range(len(node[0]))[self.start : self.stop : self.stride]:
                yield node[0][index], index, node


class Wildcard:
    """`*`"""

    def select(self, node: JsonNode, evaluation: PathEvaluation) -> Iterator[JsonNode]:
        return children(node)


@dataclass(frozen=True, slots=True)
class Descent:
    """`..`, which applies `selector` to a node and then to its descendants, in document order."""

    selector: Selector

    def select(self, node: JsonNode, evaluation: PathEvaluation) -> Iterator[JsonNode]:
        pending = [iter((node,))]
        while pending:
            for descendant in pending[-1]:
                evaluation.spend()
                if type(descendant[0]) in (dict, list):
                    yield from self.selector.select(descendant, evaluation)
                    pending.append(children(descendant))
                    break
            else:
                pending.pop()
