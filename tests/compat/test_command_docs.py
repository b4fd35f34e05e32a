"""Compares COMMAND DOCS with a real redis-server, byte for byte, for every command that both implement.

Each server has its own descriptive text, so only the facts in it are compared (`_facts`). Commands, arguments and
history entries from versions later than the other server's are excluded.

With redis-server 7.0 all facts are compared. Other versions have different argument names and newer options, so only
the version-independent part is compared and the full comparison is reported as omitted. Skipped where `redis-server` is
not in PATH.
"""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterator
from typing import Any

import pytest

from respkv.server.commands.cluster import REFUSED
from tests.compat.targets import Command, SocketTarget, encode, parse_reply
from tests.support.cluster import NodeProcess

pytestmark = pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not in PATH")

# Intentional differences: the history of a rejected command describes features that do not exist here, and some
# commands have a different complexity.
DIFFERENT = {
    **{f"cluster|{name.lower()}": {b"complexity", b"history"} for name in REFUSED},
    "cluster|count-failure-reports": {b"complexity"},
    "cluster|countkeysinslot": {b"complexity"},
    "cluster|getkeysinslot": {b"complexity"},
    "bitop": {b"arguments"},  # 7.0 does not name the operations
    "migrate": {b"arguments", b"complexity"},  # always rejected
    "swapdb": {b"complexity"},
}

OF_VALKEY = {"client|list": {b"ADDR", b"LADDR", b"MAXAGE", b"SKIPME", b"USER"}, "zscan": {b"NOSCORES"}}
"""Words that Redis does not know."""

_COST = re.compile(rb"O\((?:[^()]|\([^()]*\))*\)")  # with one level of brackets inside: O(N+M*log(M))
_COMMAND = re.compile(rb"`!?([^`]+)`")

Fields = list[tuple[bytes, Any]]
Version = tuple[int, ...]
LAST: Version = (7, 0, 15)
ANY: Version = (99,)


class Recorder:
    """A file wrapper that records the bytes read from it."""

    def __init__(self, file: Any) -> None:
        self.file = file
        self.data = b""

    def readline(self) -> bytes:
        line: bytes = self.file.readline()
        self.data += line
        return line

    def read(self, count: int) -> bytes:
        found: bytes = self.file.read(count)
        self.data += found
        return found


class Docs:
    """COMMAND DOCS of one server. `raw` holds the raw reply for each command."""

    def __init__(self, target: SocketTarget) -> None:
        self.target = target
        self.fields = dict(_walk(self.ask([b"COMMAND", b"DOCS"])[1]))
        self.raw = {name: self.ask([b"COMMAND", b"DOCS", name.encode()])[0] for name in self.fields}

    def ask(self, args: Command) -> tuple[bytes, Any]:
        self.target.socket.sendall(encode(args))
        recorder = Recorder(self.target.file)
        reply = parse_reply(recorder)
        return recorder.data, reply

    def is_later(self, name: str) -> bool:
        """Whether any part of the command was added after Redis 7.0."""
        return _as_of(LAST, self.fields[name]) != _as_of(ANY, self.fields[name])

    def of(self, name: str, *, whole: bool) -> bytes | Fields:
        """Returns the comparable documentation of a command.

        If `whole` is set and no field may differ, that is the raw reply with descriptive text reduced to facts.
        Otherwise it is the fields that must match.
        """
        fields, facts = _as_of(LAST, self.fields[name]), _facts(self.fields[name])
        is_container = any(field == b"subcommands" for field, _ in fields)
        if name not in DIFFERENT and not is_container and whole:
            data = self.raw[name]
            for text, fact in facts.items():
                data = data.replace(_bulk(text), _bulk(fact))
            return data
        skipped = DIFFERENT.get(name, {b"subcommands"})
        return [(field, _normalized(field, value, facts)) for field, value in fields if field not in skipped]

    def tokens(self, name: str, version: Version) -> set[bytes]:
        """Returns the command's literal keywords in upper case."""
        return {token.upper() for token in _tokens(dict(_as_of(version, self.fields[name])).get(b"arguments", []))}


def _pairs(reply: Any) -> Fields:
    """Converts a map reply of either protocol to ordered fields."""
    return list(reply.items()) if isinstance(reply, dict) else list(zip(reply[::2], reply[1::2], strict=True))


def _version(text: bytes) -> Version:
    return tuple(map(int, text.split(b".")))


def _as_of(version: Version, fields: Fields) -> Fields:
    """Removes the arguments and history entries that are newer than `version`."""
    kept: Fields = []
    for field, value in fields:
        if field == b"arguments":
            arguments = [_as_of(version, _pairs(each)) for each in value]
            value = [each for each in arguments if _version(dict(each).get(b"since", b"0")) <= version]
        elif field == b"history":
            value = [each for each in map(list, value) if _version(each[0]) <= version]
        if value:
            kept.append((field, value))
    return kept


def _facts(fields: Fields) -> dict[bytes, bytes]:
    """Maps each descriptive text to the facts that must match: the first complexity, or the replacement commands."""
    found = {}
    for field, value in fields:
        if field == b"summary":
            found[value] = b""
        elif field == b"complexity":
            found[value] = b"".join(_COST.findall(value)[:1])
        elif field == b"replaced_by":
            found[value] = b" ".join(_COMMAND.findall(value))
        elif field == b"history":
            found |= {text: b"" for _, text in value}
    return found


def _normalized(field: bytes, value: Any, facts: dict[bytes, bytes]) -> Any:
    """Reduces the descriptive text in a field's value to its facts."""
    if field == b"history":
        return [since for since, _ in value]
    return facts.get(value, value) if isinstance(value, bytes) else value


def _bulk(text: bytes) -> bytes:
    return b"$%d\r\n%b\r\n" % (len(text), text)


def _walk(reply: Any) -> Iterator[tuple[str, Fields]]:
    for name, value in _pairs(reply):
        fields = _pairs(value)
        yield name.decode(), fields
        yield from _walk(dict(fields).get(b"subcommands", []))


def _tokens(arguments: list[Any]) -> Iterator[bytes]:
    for argument in map(dict, arguments):
        if b"token" in argument:
            yield argument[b"token"]
        yield from _tokens(argument.get(b"arguments", []))


@pytest.fixture(scope="module", params=[2, 3], ids=["RESP2", "RESP3"])
def both(redis_port: int, shared_single: NodeProcess, request: pytest.FixtureRequest) -> Iterator[tuple[Docs, Docs]]:
    targets = [SocketTarget(port, request.param) for port in (redis_port, shared_single.port)]
    yield Docs(targets[0]), Docs(targets[1])
    for target in targets:
        target.close()


@pytest.fixture(scope="module")
def version(redis_port: int) -> Version:
    target = SocketTarget(redis_port)
    [info] = target.run([[b"INFO", b"server"]])
    target.close()
    found: bytes = info.split(b"redis_version:")[1].split(b"\r\n")[0]
    return _version(found)


def test_command_docs_match_redis_7_0(both: tuple[Docs, Docs], version: Version) -> None:
    if version[:2] != LAST[:2]:
        pytest.skip(f"redis-server is {version}: all facts are compared with 7.0 only, others in the next test")
    theirs, ours = both
    common = {name for name, fields in ours.fields.items() if _version(dict(fields)[b"since"]) <= LAST}
    common -= {name for name in common if dict(ours.fields[name])[b"group"] in (b"json", b"search", b"bloom")}
    assert common <= set(theirs.fields)
    whole = {name: not ours.is_later(name) for name in common}
    assert {name: ours.of(name, whole=whole[name]) for name in common} == {
        name: theirs.of(name, whole=whole[name]) for name in common
    }


def test_version_independent_command_docs_match_redis(both: tuple[Docs, Docs], version: Version) -> None:
    """Compares group and version, and checks that Redis knows every keyword that respkv documents."""
    theirs, ours = both
    for name in set(ours.fields) & set(theirs.fields):
        own, real = dict(ours.fields[name]), dict(theirs.fields[name])
        assert (name, own[b"group"]) == (name, real[b"group"])
        assert own[b"since"] == real[b"since"] or name == "client|pause", name  # Redis 8.8 reports an earlier version
        if b"arguments" not in DIFFERENT.get(name, ()):
            assert ours.tokens(name, version) - OF_VALKEY.get(name, set()) <= theirs.tokens(name, version), name
