"""INFO, CLUSTER INFO and CLIENT LIST have Redis's fields, in the same order and with the same types."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest

from tests.compat.targets import SocketTarget
from tests.sim.cluster import Sim
from tests.support.cluster import NodeProcess, running_redis

# Sections whose fields depend on past activity: they are named after commands, errors and databases.
ACTIVITY_SECTIONS = frozenset(("Commandstats", "Errorstats", "Latencystats", "Keyspace"))
KINDS = {
    "whole": r"-?\d+",
    "hundredths": r"-?\d+\.\d\d",
    "millionths": r"\d+\.\d{6}",
    "percent": r"\d+\.\d\d%",
    "size": r"\d+(\.\d\d)?[BKMGTP]",
    "status": r"ok|err|fail",
}


@pytest.fixture(scope="module")
def redis(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SocketTarget]:
    """A redis-server in cluster mode with an append-only file, to match a respkv node."""
    options = ("--appendonly", "yes", "--cluster-enabled", "yes")
    with running_redis(tmp_path_factory.mktemp("redis"), *options) as port:
        target = SocketTarget(port)
        yield target
        target.close()


@pytest.fixture
def ours(single: NodeProcess) -> Iterator[SocketTarget]:
    target = SocketTarget(single.cluster_port)
    yield target
    target.close()


def kind(value: str) -> str:
    return next((name for name, form in KINDS.items() if re.fullmatch(form, value)), "text")


def sections(target: SocketTarget) -> dict[str, dict[str, str]]:
    """Parses INFO as monitoring tools do: a section title, then one field and value per line."""
    [text] = target.run([[b"INFO", b"everything"]])
    found: dict[str, dict[str, str]] = {}
    for part in text.decode().split("\r\n\r\n"):
        title, *lines = part.split("\r\n")
        found[title.removeprefix("# ")] = dict(line.split(":", 1) for line in lines if line)
    return found


def test_info_sections_fields_order_and_types_match_redis(redis: SocketTarget, ours: SocketTarget) -> None:
    theirs, own = sections(redis), sections(ours)
    assert [title for title in own if title in theirs] == list(theirs)
    for title in theirs.keys() - ACTIVITY_SECTIONS:
        assert [name for name in own[title] if name in theirs[title]] == list(theirs[title]), title
        for name, value in theirs[title].items():
            assert kind(own[title][name]) == kind(value), name


def test_cluster_info_fields_and_order_match_redis(redis: SocketTarget, ours: SocketTarget) -> None:
    def fields(target: SocketTarget) -> list[str]:
        [text] = target.run([[b"CLUSTER", b"INFO"]])
        return [line.split(":")[0] for line in text.decode().splitlines()]

    assert fields(ours) == fields(redis)


def test_client_list_starts_with_the_redis_fields_in_order(redis: SocketTarget, ours: SocketTarget) -> None:
    def names(target: SocketTarget) -> list[str]:
        [text] = target.run([[b"CLIENT", b"LIST"]])
        return [field.split("=")[0] for field in text.decode().splitlines()[0].split(" ")]

    theirs = names(redis)
    assert names(ours)[: len(theirs)] == theirs


def test_client_info_buffer_fields_match_redis(redis: SocketTarget) -> None:
    """CLIENT INFO is pipelined after another command, so that the buffers are not empty.

    The node runs on simulated time, where no time slice ends between the two.
    """
    commands = [[b"ECHO", b"x" * 100], [b"CLIENT", b"INFO"]]

    def shown(replies: list[bytes]) -> dict[str, str]:
        fields = dict(field.split("=", 1) for field in replies[1].decode().split(" "))
        return {name: fields[name] for name in ("qbuf", "argv-mem", "multi-mem", "obl", "oll", "omem", "cmd")}

    with Sim(nodes=1) as sim:
        assert shown(sim.connect("a").pipeline(*commands)) == shown(redis.run(commands))
