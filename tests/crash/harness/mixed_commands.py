"""Random commands and settings for `tests.crash.harness.mixed`, generated from a seed.

Commands come from the command table and their arguments from its syntax declarations, and settings from the live
options of CONFIG SET. A new command or option is therefore covered without a change here. Most arguments are plausible,
so that commands get past validation; a few are replaced by invalid ones.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from functools import cache
from hashlib import sha1
from typing import Final

import respkv.server.commands  # noqa: F401 - fills the command table
from respkv.commands.core import syntax
from respkv.commands.core.table import Spec, all_specs, find
from respkv.config import load
from respkv.config.live import parameters
from respkv.constants.tunables import DEFAULT_TUNABLES
from respkv.keyspace.rdb import dump
from respkv.keyspace.values import LIST, STRING

Command = list[str | bytes]

PASSWORD: Final = "mixed-test-password"
USERS: Final = ("alice", "bob")
EXCLUDED: Final = {"shutdown": "ends the node by design", "pfselftest": "blocks the event loop by design"}
_RARE: Final = ("flushall", "flushdb", "quit", "reset", "client|kill", "client|pause", "failover", "function|flush")
_ADDRESSED: Final = ("migrate", "replicaof", "slaveof", "failover", "cluster|meet")
_WAITING: Final = ("wait", "waitaof", "client|pause")
_KEY_TYPES: Final = {"bitmap": "string", "sorted-set": "zset"}
_TYPES: Final = ("string", "list", "set", "zset", "hash", "stream", "geo", "hyperloglog")
_INVALID: Final = ("", "junk", "-1", "0", "nan", "inf", "1.5", "(", "\0", str((1 << 63) - 1), str(-(1 << 63)))

_CALL: Final = "redis.pcall(unpack(ARGV))"
_BUSY_LOOP: Final = "for i = 1, 2e6 do end"
SCRIPTS: Final = (
    f"return {_CALL}",
    "return redis.call(unpack(ARGV))",
    f"#!lua flags=allow-oom\nredis.setresp(3) return {_CALL}",
    f"#!lua flags=no-writes\nreturn {_CALL}",
    f"{_CALL} {_BUSY_LOOP} return {_CALL}",
    f"redis.call('SELECT', 1) {_BUSY_LOOP} return {_CALL}",
)
ENDLESS_SCRIPT: Final = f"{_CALL} while true do end"
LIBRARY: Final = (
    "#!lua name=lib\n"
    "redis.register_function('call', function(_, args) return redis.pcall(unpack(args)) end)\n"
    f"redis.register_function('slow', function(_, args) redis.pcall(unpack(args)) {_BUSY_LOOP} end)\n"
    "redis.register_function{function_name='read', flags={'no-writes'},"
    " callback=function(_, args) return redis.pcall(unpack(args)) end}"
)

_IDS: Final = ("0", "0-1", "1-1", "2-0", "5", "9999999999999-0")
_RULES: Final = ("on", "on", "off", "nopass", "~*", "~{a}*", "%R~*", "&*", "+@all", "+@all", "-@write", "-get", "reset")
_MEMBERS: Final = ("a", "b", "c", "1", "2", "17", "", "m" * 100)
_INTEGERS: Final = ("0", "1", "1", "2", "3", "10", "100", "-1", "-2")
_BY_TYPE: Final = {
    "integer": _INTEGERS,
    "double": ("0", "1", "2.5", "-3", "40"),
    "pattern": ("*", "*list*", "{a}*", "c?", "nosort", "#"),
    "unix-time": ("1", "4102444800", "4102444800000"),
    "string": _MEMBERS,
}
_BY_NAME: Final = {
    name: values
    for names, values in {
        "group groupname": ("g1", "g2"),
        "consumer consumername": ("c1", "c2"),
        "id last-id max_deleted_entry_id": _IDS,
        "threshold min-idle-time increment start stop": _INTEGERS,
        "min max": ("-inf", "+inf", "0", "(2", "-", "+", "[a"),
        "encoding": ("u8", "i5", "i64"),
        "operation": ("AND", "OR", "XOR", "NOT"),
        "type": _TYPES,
        "cursor": ("0",),
        "db destination-db index1 index2": ("0", "1", "2"),
        "timeout": ("0.001", "0.02", "0.1"),
        "milliseconds": ("1", "20", "200"),
        "username": USERS,
        "rule": _RULES,
        "protover": ("2", "3"),
        "channel shardchannel": ("c1", "c2", "__keyevent@0__:set", "__redis__:invalidate"),
        "section": ("everything", "keyspace"),
        "command command-name": ("get", "SET", "client|list"),
        "function-code": (LIBRARY,),
        "library-name": ("lib",),
        "function": ("call", "slow", "read"),
        "script": SCRIPTS,
        "sha1": tuple(sha1(script.encode(), usedforsecurity=False).hexdigest() for script in SCRIPTS),
    }.items()
    for name in names.split()
}
_BY_COMMAND: Final = {
    ("xread", "id"): ("$", "$", "0"),
    ("xreadgroup", "id"): (">", ">", "0"),
    ("select", "index"): ("0", "1", "2"),
    **{(name, "timeout"): ("1", "30") for name in _WAITING},
}
_DEBUG: Final = ("DIGEST", "RELOAD", "SLEEP 0.01", "OBJECT {a}list0", "DIGEST-VALUE {a}hash0", "POPULATE 50", "HELP")

_POLICIES: Final = [f"{keys}-{order}" for keys in ("allkeys", "volatile") for order in ("lru", "lfu", "random")]
_CHANGING_EXECUTION: Final = ("maxmemory-policy", "notify-keyspace-events")
_SETTINGS: Final = {
    "maxmemory-policy": (*_POLICIES, "volatile-ttl", "noeviction"),
    "maxmemory": ("0", "0", "1", "8kb", "1gb", "1gb"),
    "notify-keyspace-events": ("", "KEA", "KEAmn", "Ex"),
    "busy-reply-threshold": ("1", "50", "5000"),
    "collection-memory": ("1mb", "25%"),
    "appendfsync": ("always", "everysec", "no"),
    "merge-dead-ratio": ("0.1", "0.5"),
    "client-output-buffer-limit": ("normal 1mb 0 0", "pubsub 1kb 0 0"),
    # Smaller values would lock out the test itself.
    "requirepass": (PASSWORD,),
    "maxclients": ("100", "10000"),
    "maxmemory-clients": ("0", "1mb"),
    "cluster-timeout-ms": ("500", "4000"),
}


@cache
def specs() -> list[Spec]:
    """Every command and subcommand that is sent."""
    found = [each for spec in all_specs() for each in dict.fromkeys((spec, *spec.subcommands.values()))]
    return [spec for spec in found if spec.name not in EXCLUDED]


@cache
def default_settings() -> dict[str, str]:
    """Every option that CONFIG SET can change, with its default."""
    found = {name: each.value for name, each in parameters(load(environ={}, flags={})).items() if each.live}
    return found | {"requirepass": PASSWORD}


def _weight(spec: Spec) -> float:
    if spec.name in _RARE or spec.name.endswith("|help"):
        return 0.2
    if spec.kind == "server":
        return 1
    if "blocking" in spec.flags or spec.name in ("eval", "set", "get", "xadd", "rpush", "zadd", "xgroup|create"):
        return 20
    return 5


class Generator:
    """Generates commands. Those that name a server get 127.0.0.1 and one of `ports`, the nodes under test."""

    def __init__(self, seed: str, ports: Sequence[int]) -> None:
        self.rng = random.Random(seed)
        self._ports = [str(port) for port in ports]
        self._weights = list(map(_weight, specs()))
        self._tag = "a"  # hash tag of the keys of the current command
        self._count = 1  # how often its repeated arguments occur

    def chance(self, probability: float) -> bool:
        return self.rng.random() < probability

    def session(self) -> list[Command]:
        """What one connection sends: a prologue that sets its state, then commands and transactions."""
        rng = self.rng
        commands: list[Command] = [["AUTH", "default", PASSWORD]]
        prologue: list[Command] = [
            ["AUTH", rng.choice(USERS), PASSWORD],
            ["HELLO", "3"],
            ["SELECT", rng.choice("12")],
            ["READONLY"],
            ["CLIENT", "TRACKING", "ON", *rng.sample(["NOLOOP", "BCAST"], rng.randrange(3))],
        ]
        commands += [command for command in prologue if self.chance(0.2)]
        for _ in range(rng.choice((1, 5, 30))):
            self._tag = rng.choice("aab")
            commands += self._transaction() if self.chance(0.1) else [self._any()]
        return commands

    def setting(self) -> Command:
        """An option and a value for CONFIG SET; those that affect how commands execute are chosen most often."""
        name = self.rng.choice(self.rng.choice((_CHANGING_EXECUTION, list(_SETTINGS), list(default_settings()))))
        default = default_settings()[name]
        if name in _SETTINGS:
            return [name, self.rng.choice(_SETTINGS[name])]
        if default in ("yes", "no"):
            return [name, self.rng.choice(("yes", "no"))]
        return [name, self.rng.choice((default, "0", "1", "2")) if default.isdigit() else default]

    def endless_script(self) -> Command:
        """A script that calls one command and then runs until it is killed."""
        return ["EVAL", ENDLESS_SCRIPT, "1", f"{{{self.rng.choice('ab')}}}string0", *self._nested()]

    def command(self, spec: Spec) -> Command:
        """One invocation of `spec`."""
        name: Command = [self._cased(word) for word in spec.name.split("|")]
        if spec.name == "config|set":
            return name + self.setting()
        if spec.name == "debug":
            return [*name, *self.rng.choice(_DEBUG).split()]
        if spec.name.startswith("command|getkeys"):
            return name + self._nested()
        self._count = self.rng.choice((1, 1, 2, 3))
        words = [word for argument in syntax.parse(spec.syntax) for word in self._words(spec, argument)]
        if spec.name.startswith(("eval", "fcall")):
            script = ENDLESS_SCRIPT if spec.name == "eval_ro" and self.chance(0.02) else words[0]
            return [*name, script, "1", self._key(spec), *self._nested()]
        # Waits must stay finite, and addresses must stay those of the nodes under test.
        if words and self.chance(0.08) and "blocking" not in spec.flags and spec.name not in _WAITING + _ADDRESSED:
            at = self.rng.randrange(len(words))
            words[at : at + 1] = self.rng.sample(_INVALID, self.rng.choice((0, 1, 1, 1)))
        return name + words

    def _any(self) -> Command:
        if self.chance(0.01):
            return self._large()
        return self.command(self.rng.choices(specs(), self._weights)[0])

    def _nested(self) -> Command:
        """A command for a script to call."""
        spec = self.rng.choices(specs(), self._weights)[0]
        return ["INFO"] if spec.group == "scripting" else self.command(spec)

    def _transaction(self) -> list[Command]:
        watch = find(b"watch")
        assert watch is not None
        watching = [self.command(watch)] if self.chance(0.3) else []
        queued = [self._any() for _ in range(self.rng.randrange(5))]
        return [*watching, [self._cased("multi")], *queued, [self._cased("exec")]]

    def _large(self) -> Command:
        """A write of a value that is replicated in chunks, or of a collection that takes several pages."""
        name, kind = self.rng.choice(
            (("set", "string"), ("rpush", "list"), ("sadd", "set"), ("zadd", "zset"), ("hset", "hash"))
        )
        large_bytes = DEFAULT_TUNABLES.large_value_bytes
        items = ["v" * (large_bytes + 1)] if name == "set" else list(map(str, self.rng.sample(range(9999), 3000)))
        return [self._cased(name), f"{{{self._tag}}}{kind}0", *items]

    def _cased(self, word: str) -> str:
        return self.rng.choice((str.upper, str.upper, str.lower, str.lower, str.title))(word)

    def _key(self, spec: Spec) -> str:
        kind = _KEY_TYPES.get(spec.group, spec.group)
        if kind not in _TYPES or self.chance(0.03):
            kind = self.rng.choice(_TYPES)
        return f"{{{'c' if self.chance(0.02) else self._tag}}}{kind}{self.rng.randrange(3)}"

    def _words(self, spec: Spec, argument: syntax.Argument) -> Command:
        if argument.is_optional and self.chance(0.6):
            return []
        words: Command = []
        for repetition in range(self._count if argument.is_multiple else 1):
            if argument.token and (repetition == 0 or argument.is_multiple_token):
                words.append(self._cased(argument.token))
            if argument.type == "oneof":
                words += self._words(spec, self.rng.choice(argument.arguments))
            elif argument.type == "block":
                words += [word for each in argument.arguments for word in self._words(spec, each)]
            elif argument.type != "pure-token":
                words.append(self._value(spec, argument))
        return words

    def _value(self, spec: Spec, argument: syntax.Argument) -> str | bytes:
        name, choice = argument.name, self.rng.choice
        if argument.type == "key":
            return self._key(spec)
        if name in ("host", "ip"):
            return "127.0.0.1"
        if name.endswith("port") and spec.name in _ADDRESSED:
            return choice(self._ports)
        if name in ("numkeys", "numfields", "numids", "num-vertices"):
            return str(self._count)
        if name == "serialized-value":
            return choice((dump(STRING, b"restored"), dump(LIST, [b"a", b"b"])))
        if spec.group == "stream" and name in ("start", "end"):
            return choice(("-", "0") if name == "start" else ("+", *_IDS))
        if (spec.name, name) in _BY_COMMAND:
            return choice(_BY_COMMAND[spec.name, name])
        return choice(_BY_NAME.get(name) or _BY_TYPE[argument.type])
