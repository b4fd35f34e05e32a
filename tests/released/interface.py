"""Discovers a version's user-visible interface by running it, and compares it with that of another version."""

from __future__ import annotations

import json
import re
import tomllib
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.released.version import Program, single
from tests.support.cluster import NodeProcess, free_ports

# Prints the classes of the embedded server and their public members. A callable has its parameters in order, each as
# [name, kind, whether it is required].
API = """
import inspect, json, respkv

def parameters(thing):
    try:
        found = inspect.signature(thing).parameters.values()
    except (TypeError, ValueError):
        return []
    return [[p.name, p.kind.name, p.default is p.empty] for p in found if p.name[0] != "_"]

found = {}
for thing in (respkv.Server, respkv.ServerError):
    found[thing.__name__] = parameters(thing)
    for member in sorted(dir(thing)):
        if member[0] != "_":
            found[f"{thing.__name__}.{member}"] = parameters(getattr(thing, member))
print(json.dumps(found))
"""

ACTIVITY_SECTIONS = {"Commandstats", "Errorstats", "Latencystats"}  # INFO sections whose fields depend on past activity


def interface(program: Program, directory: Path) -> dict[str, Any]:
    """Returns the interface of `program` by kind and name. `directory` must exist and be empty."""
    metrics_port = free_ports(1)
    with single(directory / "data", program, CLUSTER_SHARDS="3", METRICS_PORT=str(metrics_port)) as node:
        node.call("SET", "key", "value")
        return {
            "flags": flags(program),
            "ports": ports(program, node, directory / "cluster"),
            "parameters": pairs(node.call("CONFIG", "GET", "*")),
            "commands": dict(arities(node.call("COMMAND"))),
            "info": info(node),
            "metrics": metrics(metrics_port),
            "embedded": json.loads(program.python("-c", API)),
        }


def flags(program: Program) -> dict[str, list[str]]:
    found = {}
    for command in re.findall(r"(?m)^│ ([a-z]+) ", program.python("-m", "respkv", "--help")):
        text = program.python("-m", "respkv", command, "--help")
        found[command] = sorted(set(re.findall(r"--[a-z][a-z0-9-]+", text)))
    return found


def ports(program: Program, node: NodeProcess, directory: Path) -> dict[str, Any]:
    """Returns the first port of `respkv server` and of each `respkv cluster` node, and the other ports' offsets."""
    program.python("-m", "respkv", "cluster", str(directory), "--init-only")
    nodes = tomllib.loads((directory / "node-1" / "respkv.toml").read_text())["cluster"]["nodes"]
    default = re.search(r"--port .*?\[default: (\d+)", program.python("-m", "respkv", "server", "--help"))
    assert default
    given = pairs(node.call("CONFIG", "GET", "*"))
    return {
        "server": int(default[1]),
        "cluster": [node["port"] for node in nodes],
        "cluster-port": int(given["cluster-port"]) - node.port,
        "peer-port": int(given["peer-port"]) - node.port,
    }


def pairs(reply: list[bytes]) -> dict[str, str]:
    words = [word.decode() for word in reply]
    return dict(sorted(zip(words[::2], words[1::2], strict=True)))


def arities(rows: list[Any]) -> Iterator[tuple[str, int]]:
    """Yields the name and arity of each command, and of each subcommand as in `client|list`."""
    for row in sorted(rows):
        yield row[0].decode(), row[1]
        yield from arities(row[9])


def info(node: NodeProcess) -> dict[str, list[str]]:
    """Returns the INFO fields of each section, with nested ones as in `db0.keys`, but no histogram buckets."""
    found = {}
    for part in node.call("INFO", "everything").decode().split("\r\n\r\n"):
        title, *lines = part.strip().split("\r\n")
        fields = []
        for name, value in (line.split(":", 1) for line in lines):
            fields += [name, *(f"{name}.{inner}" for inner in re.findall(r"(?:^|,)([a-zA-Z_]\w*)=", value))]
        found[title.removeprefix("# ")] = [] if title.removeprefix("# ") in ACTIVITY_SECTIONS else fields
    return found


def metrics(port: int) -> list[str]:
    """Each metric with its labels: `respkv_shard_term{shard}`."""
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=10) as answer:
        lines = [line for line in answer.read().decode().splitlines() if not line.startswith("#")]
    names = {re.sub(r'="[^"]*"', "", line.rpartition(" ")[0]) for line in lines}
    return sorted(names)


def missing(old: dict[str, Any], new: dict[str, Any]) -> list[str]:
    """Lists the parts of the `old` interface that `new` lacks or has changed."""
    found = [name for name, value in old["ports"].items() if new["ports"].get(name) != value]
    found += [name for name, arity in old["commands"].items() if new["commands"].get(name) != arity]
    found += old["parameters"].keys() - new["parameters"].keys()
    found += set(old["metrics"]) - set(new["metrics"])
    for kind in ("flags", "info"):
        for place, names in old[kind].items():
            found += [place] if place not in new[kind] else []
            found += [f"{place} {name}" for name in names if name not in new[kind].get(place, ())]
    found += [name for name, expected in old["embedded"].items() if not _takes(new["embedded"].get(name), expected)]
    return found


def _takes(now: list[Any] | None, before: list[Any]) -> bool:
    """Whether every call that was valid for the parameters `before` is valid for those of `now`."""
    if now is None:
        return False
    known = {name: (kind, must) for name, kind, must in now}
    by_place = [name for name, kind, _ in before if kind.startswith("POSITIONAL")]
    return (
        all(name in known and known[name][0] in (kind, "POSITIONAL_OR_KEYWORD") for name, kind, _ in before)
        and [name for name, kind, _ in now if kind.startswith("POSITIONAL")][: len(by_place)] == by_place
        and {name for name, _, must in now if must} <= {name for name, _, must in before if must}
    )
