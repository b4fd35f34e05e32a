"""The registry of planted bugs. `tests.sim.mutations` and the modules that it imports fill it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

Replace = Callable[[Any, str, Any], None]
Plant = Callable[[Replace], None]


@dataclass(frozen=True)
class Mutation:
    """A planted bug. `plant(replace)` patches the code with `replace(place, name, value)`.

    `bias` holds the parameters of the seeds that find the bug. It is empty if a scenario finds it.
    `seed` is the first one to try.
    """

    about: str
    plant: Plant
    bias: dict[str, Any] = field(default_factory=dict)
    seed: int = 0

    @contextmanager
    def planted(self) -> Iterator[None]:
        undo: list[tuple[Any, str, Any]] = []

        def replace(place: Any, name: str, value: Any) -> None:
            if isinstance(place, dict):
                undo.append((place, name, place[name]))
                place[name] = value
            elif not hasattr(place, name) and not isinstance(value, property):  # a property hides an instance's field
                raise AssertionError(f"the mutation does not fit the code: {place} has no attribute {name}")
            else:
                undo.append((place, name, place.__dict__.get(name)))
                setattr(place, name, value)

        try:
            self.plant(replace)
            yield
        finally:
            for place, name, value in reversed(undo):
                if isinstance(place, dict):
                    place[name] = value
                elif value is None:
                    delattr(place, name)
                else:
                    setattr(place, name, value)


MUTATIONS: dict[str, Mutation] = {}


def mutation(about: str, *, seed: int = 0, **bias: Any) -> Callable[[Plant], Plant]:
    def note(plant: Plant) -> Plant:
        MUTATIONS[plant.__name__] = Mutation(about, plant, bias, seed)
        return plant

    return note


def wrap(replace: Replace, place: Any, name: str) -> Callable[[Callable[..., Any]], None]:
    """Replaces a function or method with the decorated one, which gets the original as its first argument."""
    original = getattr(place, name)
    return lambda wrapper: replace(place, name, lambda *args, **options: wrapper(original, *args, **options))
