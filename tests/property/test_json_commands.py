"""Random JSON writes have the effects and replies of a model that changes plain Python values."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from copy import deepcopy
from pathlib import Path
from random import Random
from typing import Any

import pytest

from respkv.replies.reply import OK, ByProtocol, RespError
from tests.support.one_shard import OneShard

Place = tuple[Any, Any]
"""A container, and a name or an index in it."""

REMOVED = object()
PADDING = "x" * 20_000  # so that changes are stored as deltas


def text_of(value: Any) -> bytes:
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False).encode()


def any_value(rng: Random, depth: int) -> Any:
    kind = rng.randrange(5) if depth else 0
    if kind == 0:
        return rng.choice((None, True, False, 0, 1, -7, 2.5, "", "é", '"\n'))
    if kind < 3:
        return [any_value(rng, depth - 1) for _ in range(rng.randrange(5))]
    return {name: any_value(rng, depth - 1) for name in rng.sample("abc", rng.randrange(4))}


def children(value: Any) -> list[Place]:
    steps = value if type(value) is dict else range(len(value)) if type(value) is list else ()
    return [(value, step) for step in steps]


def descendants(value: Any) -> Iterator[Any]:
    yield value
    for parent, step in children(value):
        yield from descendants(parent[step])


SELECTORS: dict[str, Callable[[Any], list[Place]]] = {
    ".a": lambda value: [place for place in children(value) if place[1] == "a"],
    "[*]": children,
    "[-1]": lambda value: children(value)[-1:] if type(value) is list else [],
    "[::2]": lambda value: children(value)[::2] if type(value) is list else [],
    '["b",1,"b"]': lambda value: [place for step in ("b", 1, "b") for place in children(value) if place[1] == step],
    "[?(@>0)]": lambda value: [
        (v, step) for v, step in children(value) if type(v[step]) in (int, float) and v[step] > 0
    ],
    "..*": lambda value: [place for each in descendants(value) for place in children(each)],
}


def select(document: Any, selectors: list[str]) -> list[Place]:
    places = [(document, "root")]
    for selector in selectors:
        places = [place for parent, step in places for place in SELECTORS[selector](parent[step])]
    return places


def merged(target: Any, patch: Any) -> Any:
    if type(patch) is not dict:
        return deepcopy(patch)
    target = target if type(target) is dict else {}
    for name, child in patch.items():
        if child is None:
            target.pop(name, None)
        else:
            target[name] = merged(target.get(name), child)
    return target


def purge(value: Any) -> int:
    """Removes the values that are marked as `REMOVED`, and returns their number."""
    marked = [step for _, step in children(value) if value[step] is REMOVED]
    for step in reversed(marked):
        del value[step]
    return len(marked) + sum(purge(value[step]) for _, step in children(value))


def change(command: str, parent: Any, step: Any, value: Any) -> Any:
    """Applies `command` to one match, and returns its part of the reply. Arrays change in place."""
    old = parent[step]
    match command, old:
        case "SET", _:
            parent[step] = deepcopy(value)
        case "DEL", _:
            parent[step] = REMOVED
        case "CLEAR", dict() | list() | int() | float() if old and old is not True:
            parent[step] = type(old)() if type(old) in (dict, list) else 0
        case "TOGGLE", bool():
            parent[step] = not old
            return int(not old)
        case "NUMINCRBY", int() | float() if type(old) is not bool:
            parent[step] += 3
            return parent[step]
        case "STRAPPEND", str():
            parent[step] += "é"
            return len(parent[step].encode())
        case "ARRAPPEND", list():
            return len(old) + 1, lambda: old.append(deepcopy(value))
        case "ARRINSERT", list():
            return len(old) + 1, lambda: old.insert(0, deepcopy(value))
        case "ARRPOP", [first, *_]:
            return text_of(first), lambda: old.pop(0)
        case "ARRTRIM", list():
            return len(old[1:3]), lambda: old.__setitem__(slice(None), old[1:3])
    return None


def apply(command: str, document: Any, places: list[Place], value: Any) -> Any:
    """Changes `document`, and returns the expected reply, or None if the model does not predict it."""
    results = {}
    for parent, step in places:
        if (id(parent), step) not in results:
            results[id(parent), step] = change(command, parent, step, value)
    for result in results.values():  # only now, because these changes move elements
        if type(result) is tuple:
            result[1]()
    reply = [results[id(parent), step] for parent, step in places]
    if command == "DEL":
        return purge(document)
    return {"SET": OK, "CLEAR": None}.get(command, [each[0] if type(each) is tuple else each for each in reply])


ARGUMENTS = {
    "SET": "? XX", "MERGE": "?", "DEL": "", "CLEAR": "", "TOGGLE": "", "NUMINCRBY": "3", "STRAPPEND": '"é"',
    "ARRAPPEND": "?", "ARRINSERT": "0 ?", "ARRPOP": "0", "ARRTRIM": "1 2",
}  # fmt: skip


def write(rng: Random, shard: OneShard, document: Any) -> None:
    command, value = rng.choice(list(ARGUMENTS)), any_value(rng, 2)
    selectors = [] if command == "MERGE" else rng.choices(list(SELECTORS), k=rng.randrange(1, 4))
    path, places = "$.root" + "".join(selectors), select(document, selectors)
    assert shard(f"JSON.GET k {path}") == text_of([parent[step] for parent, step in places]), path
    line = f"JSON.{command} k {path} {ARGUMENTS[command].replace('?', text_of(value).decode())}"
    reply = shard(line)
    assert not isinstance(reply, RespError), line
    if command == "MERGE":
        document["root"] = merged(document["root"], value)
    elif (expected := apply(command, document, places, value)) is not None:
        found = reply.resp3 if isinstance(reply, ByProtocol) else reply
        assert found == (None if command == "SET" and not places else expected), line
    assert shard("JSON.GET k") == text_of(document), line


@pytest.mark.sample(2)
@pytest.mark.parametrize("padding", ["", PADDING], ids=["small", "large"])
@pytest.mark.parametrize("seed", range(3))
def test_writes_match_the_model_and_survive_a_restart(tmp_path: Path, seed: int, padding: str) -> None:
    rng, shard = Random(seed), OneShard(tmp_path)
    with shard.engine:
        for _ in range(40):
            document = {"padding": padding, "root": any_value(rng, 4)}
            shard(b"JSON.SET k $ " + text_of(document))
            for _ in range(10):
                write(rng, shard, document)
    shard = OneShard(tmp_path)
    with shard.engine:
        assert shard("JSON.GET k") == text_of(document)
