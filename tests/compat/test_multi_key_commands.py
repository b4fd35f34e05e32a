"""Runs every multi-key command on keys of different shards: alone, in MULTI and in a script.

Replies and the resulting data must equal those of redis-server. They must also equal those of a node with one shard,
and so must the keyspace events of each key, its encoding, and the counts of keyspace hits and misses.
"""

from __future__ import annotations

import re
import shutil
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, closing
from functools import cache
from itertools import count, groupby, permutations, product
from typing import Any, NamedTuple

import pytest

import respkv.server.commands  # noqa: F401  (fills the table)
from respkv.cluster.topology import Node, Topology
from respkv.commands.core.table import COMMANDS, Spec
from respkv.keyspace.hash_slot import slot_of
from tests.compat.multi_key_cases import CALLS, REDIS_8_CALLS, SHARED_KEYS, VALUES
from tests.compat.targets import LOCAL_REDIS_VERSION, Command, SocketTarget, comparable, parse_reply
from tests.support import running

pytestmark = pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not in PATH")

SHARD_OF_SLOT = Topology.build([Node("n1", "h", 1, 2, 3)], 3, 1).slots
PLACEMENTS = list(permutations(range(3)))
MODES = ("alone", "MULTI", "script")
SCRIPT = b"return redis.pcall(unpack(ARGV))"  # declares no keys
ABSENT, PRESENT, EXPIRING, WRONG_TYPE = "-+tw"
STATES_OF_THREE = ("+++", "ttt", "---", "-++", "+-+", "++-", "--+", "w++", "+w+", "++w", "-w+", "+-w")
EXEMPT = {
    **dict.fromkeys(("eval", "eval_ro", "evalsha", "evalsha_ro", "fcall", "fcall_ro"), "test_scripts.py"),
    "watch": "test_multi.py",
    **dict.fromkeys(("json.mget", "json.mset"), "tests/scenarios/cluster/test_json_commands.py"),
    "migrate": "not supported",
    **dict.fromkeys(("ssubscribe", "sunsubscribe"), "test_pubsub.py"),  # their arguments are channels
}


def split(text: str) -> list[str]:
    return [line.strip() for line in re.split(r"[|\n]", text.strip())]


def takes_several_keys(spec: Spec) -> bool:
    return len(spec.key_specs) > 1 or any(each.last != 0 or each.counted for each in spec.key_specs)


def test_every_multi_key_command_has_cases() -> None:
    calls = [call for text in (*CALLS.values(), *REDIS_8_CALLS.values()) for call in split(text)]
    covered = {call.split()[0].lower() for call in calls}
    supported = {spec.name for spec in COMMANDS.values() if takes_several_keys(spec)}
    assert supported - EXEMPT.keys() == covered


@cache
def key_on(shard: int, name: str) -> bytes:
    """Returns a key of `shard` that starts with `name` and has no hash tag."""
    return next(key for key in (f"{name}:{n}".encode() for n in count()) if SHARD_OF_SLOT[slot_of(key)] == shard)


class Case(NamedTuple):
    """One call on keys of its own. `states` has one character for each key."""

    call: str
    states: str
    mode: str
    keys: dict[str, bytes]

    def words(self, line: str, **keys: bytes) -> Command:
        return [(keys or self.keys).get(word, word.encode()) for word in line.split()]

    def setup(self, kind: str) -> Iterator[Command]:
        for (name, key), state in zip(self.keys.items(), self.states, strict=True):
            wrong_kind = "list" if kind == "hash" else "hash"
            lines = split(VALUES[wrong_kind if state == WRONG_TYPE else kind][int(name[1]) - 1])
            if state == EXPIRING:
                lines.append(f"PEXPIREAT K 600000000000{name[1]}")
            if state != ABSENT:
                yield from (self.words(line, K=key) for line in lines)

    def commands(self) -> list[Command]:
        args = self.words(self.call)
        if self.mode == "MULTI":
            return [[b"MULTI"], args, [b"EXEC"]]
        return [args if self.mode == "alone" else [b"EVAL", SCRIPT, b"0", *args]]

    def comparable(self, reply: Any) -> Any:
        if self.mode == "MULTI" and isinstance(reply, list):
            [reply] = reply
        return comparable(self.words(self.call), reply)


def cases_of(kind: str, calls: list[str]) -> list[Case]:
    """Combines each call with each mode and with several states of its keys. The placement of the keys rotates."""
    cases: list[Case] = []
    for call in calls:
        names = sorted(set(re.findall(r"K\d", call)))
        states = STATES_OF_THREE if len(names) == 3 else dict.fromkeys(each[: len(names)] for each in STATES_OF_THREE)
        for (row, state), (column, mode) in product(enumerate(states), enumerate(MODES)):
            if mode == "script" and " BLOCK " in call:  # Redis versions differ in whether they allow this
                continue
            shards = PLACEMENTS[(row + 2 * column + len(cases) // len(MODES) // len(states)) % len(PLACEMENTS)]
            keys = {name: key_on(shards[int(name[1]) - 1], f"{len(cases)}:{name}") for name in names}
            cases.append(Case(call, state, mode, keys))
    return cases


def lookups(client: SocketTarget) -> list[int]:
    [text] = client.run([[b"INFO", b"stats"]])
    return list(map(int, re.findall(rb"keyspace_(?:hits|misses):(\d+)", text)))


def events_until_now(client: SocketTarget, subscriber: SocketTarget) -> dict[bytes, list[bytes]]:
    """Returns the events of each key. A shard publishes in order, so a write to each shard marks the end."""
    markers = {key_on(shard, "end") for shard in range(3)}
    client.run([[b"SET", key, b""] for key in markers])
    events = defaultdict(list)
    while not all(b"__keyevent@0__:set" in events[key] for key in markers):  # a `new` event may precede it
        _, _, channel, key = parse_reply(subscriber.file)
        events[key].append(channel)
    return events


def observe(port: int, protocol: int, kind: str, cases: list[Case]) -> list[dict[str, Any]]:
    """Runs the cases on one server, and returns everything that each has caused."""
    with closing(SocketTarget(port, protocol)) as client, closing(SocketTarget(port)) as subscriber:
        setup = [args for case in cases for args in case.setup(kind)]
        client.run([[b"FLUSHALL"], *(line.encode().split() for line in split(SHARED_KEYS)), *setup])
        client.run([[b"CONFIG", b"SET", b"notify-keyspace-events", b"EAnm"]])
        subscriber.run([[b"PSUBSCRIBE", b"__keyevent@*"]])
        found = []
        for _, group in groupby(cases, lambda case: case.call):
            found += observe_call(client, subscriber, list(group))
        client.run([[b"CONFIG", b"SET", b"notify-keyspace-events", b""]])
        for case, each in zip(cases, found, strict=True):
            each |= contents(client, case)
        return found


def observe_call(client: SocketTarget, subscriber: SocketTarget, cases: list[Case]) -> list[dict[str, Any]]:
    """Runs the cases of one call. Their lookups are counted together, because a shard may count after the reply."""
    before = lookups(client)
    replies = [case.comparable(client.run(case.commands())[-1]) for case in cases]
    events = events_until_now(client, subscriber)
    found = [
        {"reply": reply, "events": [events[key] for key in case.keys.values()]}
        for case, reply in zip(cases, replies, strict=True)
    ]
    if cases[0].call.startswith("XREAD "):  # a failed XREAD still counts the lookups on other shards
        return [{"reply": each["reply"]} for each in found]
    found[-1]["hits and misses"] = [now - earlier for now, earlier in zip(lookups(client), before, strict=True)]
    return found


def contents(client: SocketTarget, case: Case) -> dict[str, list[Any]]:
    """Returns the value, expiry and encoding of each key of a case. For COPY's DB option, it covers that database."""
    found: dict[str, list[Any]] = {"data": [], "encodings": []}
    asked = ([b"DUMP"], [b"PEXPIRETIME"], [b"OBJECT", b"ENCODING"])
    for database in (b"5", b"0") if "DB 5" in case.call else (b"0",):
        _, *replies = client.run(
            [[b"SELECT", database], *([*args, key] for key in case.keys.values() for args in asked)]
        )
        found["data"] += [comparable([b"DUMP"], payload) for payload in replies[::3]] + replies[1::3]
        found["encodings"] += replies[2::3]
    return found


@pytest.fixture(scope="module")
def ports(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[int]]:
    """The ports of a node with one shard and of a node with three."""
    options = "--appendfsync", "no", "--redis-version", LOCAL_REDIS_VERSION
    with ExitStack() as stack:
        yield [
            stack.enter_context(running.respkv(tmp_path_factory.mktemp("node"), "--cluster-shards", shards, *options))
            for shards in ("1", "3")
        ]


def assert_same_results(
    cases: list[Case], found: list[dict[str, Any]], expected: list[dict[str, Any]], *, ignore: tuple[str, ...] = ()
) -> None:
    differences = [
        f"{case.call} ({case.states}, {case.mode}) {aspect}: {own[aspect]}, expected {other[aspect]}"
        for case, own, other in zip(cases, found, expected, strict=True)
        for aspect in own
        if aspect not in ignore and own[aspect] != other[aspect]
    ]
    assert not differences, "\n".join(differences)


def has_redis_8_commands(port: int) -> bool:
    with closing(SocketTarget(port)) as client:
        return client.run([[b"COMMAND", b"INFO", b"INCREX"]]) != [[None]]


def check(ports: list[int], redis_port: int | None, protocol: int, kind: str, calls: str) -> None:
    """Compares three shards with one, and with the redis-server at `redis_port`. Each protocol takes half the cases."""
    cases = cases_of(kind, split(calls))[protocol % 2 :: 2]
    one_shard, three_shards = (observe(port, protocol, kind, cases) for port in ports)
    assert_same_results(cases, three_shards, one_shard)
    if redis_port is not None:
        redis = observe(redis_port, protocol, kind, cases)
        assert_same_results(cases, three_shards, redis, ignore=("events", "encodings", "hits and misses"))


@pytest.mark.sample(4)
@pytest.mark.parametrize("protocol", [2, 3], ids=["RESP2", "RESP3"])
@pytest.mark.parametrize("kind", CALLS)
def test_results_do_not_depend_on_shards(redis_port: int, ports: list[int], kind: str, protocol: int) -> None:
    check(ports, redis_port, protocol, kind, CALLS[kind])


@pytest.mark.sample(3)
@pytest.mark.parametrize("protocol", [2, 3], ids=["RESP2", "RESP3"])
@pytest.mark.parametrize("kind", REDIS_8_CALLS)
def test_redis_8_commands(redis_port: int, ports: list[int], kind: str, protocol: int) -> None:
    """With an older redis-server, this compares only with one shard. The Makefile runs it again with a newer one."""
    check(ports, redis_port if has_redis_8_commands(redis_port) else None, protocol, kind, REDIS_8_CALLS[kind])


def test_truncated_calls_get_the_same_replies_as_on_one_shard(ports: list[int]) -> None:
    """A call that is rewritten for a single shard must not become one that the shard refuses to execute."""
    calls = [call.split() for text in (*CALLS.values(), *REDIS_8_CALLS.values()) for call in split(text)]
    keys = {f"K{shard + 1}": key_on(shard, "key") for shard in (0, 1, 2)}
    truncated = {" ".join(words[:end]) for words in calls for end in range(1, len(words))}
    cases = [Case(call, "", "alone", keys) for call in sorted(truncated) if len(set(re.findall(r"K\d", call))) > 1]
    found = []
    for port in ports:
        with closing(SocketTarget(port)) as client:
            commands = [args for case in cases for args in case.commands()]
            _, *replies = client.run([[b"FLUSHALL"], *commands])
            found.append([(case.call, case.comparable(reply)) for case, reply in zip(cases, replies, strict=True)])
    assert found[1] == found[0]
