"""What the workloads share."""

import inspect
import sys
from collections.abc import AsyncIterator, Callable, Iterable
from typing import Any

from jobs import wait

TOPICS = ("cat", "train", "soup")
TEXTS = ["the cat sleeps", "trains leave early", "hot soup tonight"]
DIMENSIONS = len(TOPICS) + 1
LEDGER_MAX = 10_000  # more steps than a test runs


def url(port: int) -> str:
    return f"redis://127.0.0.1:{port}"


def embed(text: str, **_: object) -> list[float]:
    """Stands in for a model: texts are close if they mention the same topics."""
    return [*(float(topic in text) for topic in TOPICS), 0.1]


def embed_all(texts: Iterable[str]) -> list[list[float]]:
    return list(map(embed, texts))


def expect(actual: object, expected: object) -> None:
    caller = sys._getframe(1)
    assert actual == expected, f"{caller.f_code.co_name}:{caller.f_lineno}: {actual!r} instead of {expected!r}"


class Ledger:
    """`write` stores a record with the given number, and `search` returns the numbers of all records."""

    def __init__(self, write: Callable[[int], object], search: Callable[[], Iterable[Any]]) -> None:
        self._write = write
        self._search = search
        self._acknowledged: set[int] = set()
        self._missed: set[int] = set()

    def extend(self, number: int) -> None:
        """Adds a record and searches for all. A miss also fails every later step, so that no test can tolerate it."""
        self._write(number)
        self._acknowledged.add(number)
        self._missed |= self._acknowledged - set(map(int, self._search()))
        assert not self._missed, f"a search missed the acknowledged writes {sorted(self._missed)}"


class Blocking:
    """Gives an asynchronous object the methods of its synchronous twin, so that one function can test both."""

    def __init__(self, target: Any, prefix: str = "a") -> None:
        self._target = target
        self._prefix = prefix

    def __getattr__(self, name: str) -> Callable[..., Any]:
        async def call(*args: Any, **options: Any) -> Any:
            result = getattr(self._target, self._prefix + name)(*args, **options)
            if isinstance(result, AsyncIterator):
                return [item async for item in result]
            assert inspect.isawaitable(result), name
            return await result

        return lambda *args, **options: wait(call(*args, **options))


def on_loop(create: Callable[[], Any]) -> Any:
    """Creates an object that binds itself to the running event loop."""

    async def call() -> Any:
        return create()

    return wait(call())
