"""The JSON commands that set and remove values of any type: SET, MSET, MERGE, DEL and CLEAR."""

from __future__ import annotations

from functools import reduce
from operator import getitem
from typing import Any, Final

from respkv.commands.core.context import Context
from respkv.commands.core.fanout import JSON_MSET
from respkv.commands.documents.common import (
    by_location,
    deepest_first,
    existing_plan,
    json_rewrite,
    json_write,
    no_path,
    optional_path,
    parse_value,
)
from respkv.commands.documents.plan import ABSENT, Plan, outermost
from respkv.documents.codec import Json, compact
from respkv.documents.paths import Location, Match, Path, compile_path, follow
from respkv.keyspace.changes import require_room
from respkv.keyspace.collections.documents import DocumentValue
from respkv.keyspace.db import Db
from respkv.keyspace.events import MODULE
from respkv.keyspace.suspension import in_chunks
from respkv.keyspace.values import JSON
from respkv.replies import errors
from respkv.replies.reply import OK, Reply
from respkv.search.words import unsupported

_SET_COMPLEXITY: Final = "O(M + N) for a value of size M and N values that the path visits"
_REMOVED_SINGLY_MAX: Final = 1000  # each removal moves the rest of its array, so beyond this the array is replaced


def _condition(options: list[bytes]) -> bytes:
    """Parses the options of JSON.SET. Returns `NX`, `XX` or an empty string."""
    words = [option.upper() for option in options]
    for word in words:
        if word in (b"FORMAT", b"FPHA"):
            raise unsupported(word)
    if words not in ([], [b"NX"], [b"XX"]):
        raise errors.syntax()
    return b"".join(words)


def _targets(db: Db, plan: Plan, path: Path, condition: bytes = b"") -> list[Match]:
    """Returns the matches of `path`, or else the member that it may add, with the value `ABSENT`."""
    if path.is_root:
        return [((), plan.content())]
    if not plan.exists:
        if condition == b"XX":
            return []
        raise errors.generic("new objects must be created at the root")
    matches = path.matches(plan.content(), db.suspender.check)
    if matches or condition == b"XX":
        return [] if condition == b"NX" else matches
    if path.steps is None:
        raise errors.generic("wrong static path")
    if isinstance(path.steps[-1], int):
        raise errors.generic("array index out of range")
    parent = follow(plan.content(), path.steps[:-1])
    return [((*parent[0], path.steps[-1]), ABSENT)] if parent and type(parent[1]) is dict else []


def _plan_set(db: Db, plan: Plan, path: Path, value: Json, condition: bytes = b"") -> bool:
    """Returns whether the path names any place for the value."""
    if path.is_root:  # the old document need not be parsed
        plan.put((), value, ABSENT)
        return True
    targets = by_location(_targets(db, plan, path, condition), db)
    for location, replaced in outermost(targets, plan.budget):
        plan.put(location, value, replaced)
    return bool(targets)


def _set_root(db: Db, key: bytes, text: bytes, condition: bytes) -> Reply:
    """Replaces a whole document without loading it. This is the most frequent write."""
    stored_type = db.type_of(key)
    if stored_type and stored_type != JSON:
        raise errors.wrong_type()
    if condition == (b"NX" if stored_type else b"XX"):
        return None
    db.set_collection(DocumentValue, key, text, db.expire_at_ms(key))
    db.notify(MODULE, b"json.set", key)
    return OK


@json_write(
    "JSON.SET",
    arity=-4,
    access="RW update",
    summary="Set a JSON document or values in it",
    complexity=_SET_COMPLEXITY,
    syntax="key path value [condition: NX | XX]",
)
def json_set(db: Db, args: list[bytes], ctx: Context) -> Reply:
    condition = _condition(args[4:]) if len(args) > 4 else b""
    path = compile_path(args[2])
    if path.is_root:
        return _set_root(db, args[1], compact(args[3], db.before_parsing), condition)
    value, plan = parse_value(db, args[3]), Plan(db, args[1], len(args[3]))
    _plan_set(db, plan, path, value, condition)
    return OK if plan.apply(b"json.set") else None


def plan_mset(db: Db, args: list[bytes]) -> list[Plan]:
    """Validates JSON.MSET without changing anything. Each triple sees the effect of the earlier ones."""
    if len(args) % 3 != 1:
        raise errors.arity("json.mset")
    plans: dict[bytes, Plan] = {}
    argument_bytes, growth_bytes = sum(map(len, args)), 0
    for key, path, text in zip(args[1::3], args[2::3], args[3::3], strict=True):
        if key not in plans:
            plans[key] = Plan(db, key, argument_bytes)
        growth_bytes -= plans[key].growth_bytes
        if not _plan_set(db, plans[key], compile_path(path), parse_value(db, text)):
            raise no_path()
        plans[key].check_size()
        growth_bytes += plans[key].growth_bytes
        require_room(growth_bytes, db.batch, db.tunables)
        db.suspender.check()
    return list(plans.values())


@json_write(
    "JSON.MSET",
    arity=-4,
    keys=(1, -1, 3),
    access="RW update",
    since="2.6.0",
    summary="Set values in several JSON documents atomically",
    complexity=f"{_SET_COMPLEXITY}, per key",
    fan_out=JSON_MSET,
    syntax="(triple: key path value)...",
)
def json_mset(db: Db, args: list[bytes], ctx: Context) -> Reply:
    for plan in plan_mset(db, args):
        plan.apply(b"json.mset")
    return OK


def _without_nulls(patch: Json, plan: Plan) -> Json:
    """The result of merging `patch` into a value that is not an object."""
    if not isinstance(patch, dict):
        return patch
    merged = {}
    for name, child in patch.items():
        plan.budget.spend()
        if child is not None:
            merged[name] = _without_nulls(child, plan)
    return merged


def _plan_merge(plan: Plan, location: Location, target: Any, patch: Json) -> None:
    """Plans a JSON Merge Patch (RFC 7396) as changes to single members."""
    if not (isinstance(patch, dict) and isinstance(target, dict)):
        plan.put(location, _without_nulls(patch, plan), target)
        return
    for name, child in patch.items():
        plan.budget.spend()
        if child is not None:
            _plan_merge(plan, (*location, name), target.get(name, ABSENT), child)
        elif name in target:
            plan.remove((*location, name), target[name])


@json_write(
    "JSON.MERGE",
    arity=4,
    access="RW update",
    since="2.6.0",
    summary="Apply a JSON Merge Patch to values in a document",
    complexity=_SET_COMPLEXITY,
    syntax="key path value",
)
def json_merge(db: Db, args: list[bytes], ctx: Context) -> Reply:
    path, patch, plan = compile_path(args[2]), parse_value(db, args[3]), Plan(db, args[1], len(args[3]))
    targets = by_location(_targets(db, plan, path), db)
    for location, target in targets.items():
        if target is ABSENT:  # as in Redis, a new value keeps its nulls
            plan.put(location, patch, ABSENT)
            continue
        plan.budget.spend(1 + len(location))
        if match := follow(plan.content(), location):  # the merge into an enclosing match may have changed it
            _plan_merge(plan, location, match[1], patch)
    if not plan.apply(b"json.merge") and targets:
        db.notify(MODULE, b"json.merge", args[1])
    return OK if targets else None


def _plan_removals(db: Db, plan: Plan, matches: list[Match]) -> None:
    """Plans the removal of matches that do not enclose each other, in an order in which none moves a later one."""
    by_parent: dict[Location, dict[Any, Json]] = {}
    for location, value in matches:
        plan.budget.spend()
        by_parent.setdefault(location[:-1], {})[location[-1]] = value
    for parent in deepest_first(by_parent, db):
        removed = by_parent[parent]
        is_array = isinstance(next(iter(removed)), int)
        if is_array and len(removed) > _REMOVED_SINGLY_MAX:
            array = reduce(getitem, parent, plan.content())
            chunks = in_chunks(enumerate(array), db.suspender.check)
            plan.put(parent, [value for chunk in chunks for index, value in chunk if index not in removed], array)
        else:
            for step in sorted(removed, reverse=True) if is_array else removed:
                plan.remove((*parent, step), removed[step])


@json_rewrite("JSON.FORGET", arity=-2, access="RW delete", summary="The same as JSON.DEL", syntax="key [path]")
@json_rewrite(
    "JSON.DEL", arity=-2, access="RW delete", summary="Delete a JSON document or values in it", syntax="key [path]"
)
def json_del(db: Db, args: list[bytes], ctx: Context) -> Reply:
    path, plan, check = optional_path(args), Plan(db, args[1]), db.suspender.check
    if not plan.exists:
        return 0
    count = 1
    if not path.is_root:
        matches = list(outermost(by_location(path.matches(plan.content(), check), db), plan.budget))
        count = len(matches)
        if not matches:
            return 0
        # As in Redis, deleting everything in the root deletes the key.
        if sum(len(location) == 1 for location, _ in matches) < len(plan.content()):
            _plan_removals(db, plan, matches)
    if not plan.apply(b"json.del"):
        db.delete(args[1])
        db.notify(MODULE, b"json.del", args[1])
    return count


@json_rewrite(
    "JSON.CLEAR",
    arity=-2,
    access="RW delete",
    since="2.0.0",
    summary="Empty arrays and objects, and set numbers to 0",
    syntax="key [path]",
)
def json_clear(db: Db, args: list[bytes], ctx: Context) -> Reply:
    path, plan = optional_path(args), existing_plan(db, args)
    count = 0
    for location, value in outermost(by_location(path.matches(plan.content(), db.suspender.check), db), plan.budget):
        if value and type(value) in (dict, list, int, float):
            plan.put(location, 0 if type(value) is float else type(value)(), value)
            count += 1
    plan.apply(b"json.clear")
    return count
