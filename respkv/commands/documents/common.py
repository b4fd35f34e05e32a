"""What the JSON commands share: their families, their arguments, and the rules for the replies to several matches."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from respkv.commands.core.table import command
from respkv.commands.documents.plan import Plan
from respkv.documents.codec import Json, parse
from respkv.documents.paths import Location, Match, Path, compile_path
from respkv.keyspace.collections.documents import DocumentValue
from respkv.keyspace.db import Db
from respkv.keyspace.suspension import in_chunks
from respkv.replies import errors
from respkv.replies.reply import Reply, RespError

_json = partial(
    command, keys=(1, 1, 1), group="json", since="1.0.0", complexity="O(N) for N values that the path visits"
)
json_read = partial(_json, flags="readonly module", access="RO access")
json_write = partial(_json, flags="write denyoom module", access="RW access update")
json_rewrite = partial(json_write, flags="write module", rewrites=True)  # any change may store the document again


def no_key() -> RespError:
    return errors.generic("could not perform this operation on a key that doesn't exist")


def no_path(alternative: str = "") -> RespError:
    return errors.generic(f"Path does not exist or {alternative}" if alternative else "Path does not exist")


def wrong_value(expected: str) -> RespError:
    return RespError(f"WRONGTYPE wrong type of path value - expected {expected}")


def parse_value(db: Db, text: bytes) -> Json:
    return parse(text, db.before_parsing)


def optional_path(args: list[bytes], at: int = 2) -> Path:
    """Compiles the last argument of a command, at index `at`. The default is the legacy path of the root."""
    if len(args) > at + 1:
        raise errors.arity(b"|".join(args[: at - 1]).decode().lower())
    return compile_path(args[at] if len(args) > at else b".")


def read_values(db: Db, key: bytes, path: Path) -> list[Any] | None:
    """Returns the matches of `path`, or None if the key does not exist."""
    document = db.collection(DocumentValue, key)
    return None if document is None else path.values(document.content(), db.suspender.check)


def existing_plan(db: Db, args: list[bytes]) -> Plan:
    plan = Plan(db, args[1], sum(map(len, args)))
    if not plan.exists:
        raise no_key()
    return plan


def by_location(matches: list[Match], db: Db) -> dict[Location, Any]:
    """Like `dict(matches)`, which cannot be suspended."""
    if len(matches) <= 1:
        return dict(matches)
    found: dict[Location, Any] = {}
    for chunk in in_chunks(matches, db.suspender.check):
        found.update(chunk)
    return found


def deepest_first(matches: dict[Location, Any], db: Db) -> list[Location]:
    """Orders locations so that a change inside the array at one of them does not move those that follow."""
    by_depth: dict[int, list[Location]] = {}
    for chunk in in_chunks(matches, db.suspender.check):
        for location in chunk:
            by_depth.setdefault(len(location), []).append(location)
    return [location for depth in sorted(by_depth, reverse=True) for location in by_depth[depth]]


def change_each(
    db: Db, args: list[bytes], path: Path, types: tuple[type, ...], change: Callable[[Plan, Location, Any], Any]
) -> list[Any]:
    """Executes a write. `change` plans it for each match of one of `types`, once even if the path selects it twice.

    Returns the result of `change` for each match, or None for one of another type.
    """
    plan = existing_plan(db, args)
    matches = path.matches(plan.content(), db.suspender.check)
    usable = by_location([match for match in matches if type(match[1]) in types], db)
    results = {location: change(plan, location, usable[location]) for location in deepest_first(usable, db)}
    plan.apply(args[0].lower())
    db.suspender.check()
    return [results.get(location) for location, _ in matches]


def write_reply(path: Path, results: list[Any], alternative: str) -> Reply:
    """The reply for the `results` of `change_each`. `alternative` describes a match of the wrong type."""
    if not path.is_legacy:
        return results
    last: Reply = next((result for result in reversed(results) if result is not None), None)
    if last is None:
        raise no_path(alternative)
    return last
