"""Generates docs/reference/options.md and conf/respkv.toml from the configuration tree and docs/options.toml."""

from __future__ import annotations

import json
import tomllib
from collections.abc import Iterator

from respkv.config import Option, options
from respkv.config.redis import ALIASES, FIXED, WITHOUT_EFFECT, as_text
from respkv.config.values import Choice
from tests.docs.commands import NOTES
from tests.docs.text import DOCS, WIDTH, codes, paragraph, sentence, table

SECTIONS: dict[str, dict[str, str]] = tomllib.loads((DOCS / "options.toml").read_text(encoding="utf-8"))
"""The details of each option, by section title and option name."""

_EXAMPLE_HEAD = """\
# Every respkv option with its default. Remove the leading '#' from a line to set the option.
#
# Use this file with `respkv server --config respkv.toml`. Each option can also be set by an environment variable
# (RESPKV_CLUSTER_PORT=8001) or a flag (--cluster-port 8001). Flags override the environment, which overrides this file.
# Options of the [cluster] table are named like RESPKV_CLUSTER_SHARDS and --cluster-shards.
#
# Sizes are in bytes or have a unit: 1k is 1000 and 1kb is 1024, and likewise for m, mb, g and gb. A relative path is
# relative to this file. An empty variable counts as unset; only a flag can clear an option (--requirepass "")."""

# `cluster.nodes` is an array of tables, so the configuration tree has no `Option` for it.
_NODES = (
    "`cluster.nodes` lists all nodes, including this one. Clients and other nodes reach each node at its host. Without"
    " this list, and without `join`, the node runs alone. As a flag, it is `--cluster-nodes"
    " n1=10.0.0.1:6379,n2=10.0.0.2:6379`."
)
_NODES_EXAMPLE = """\
[[cluster.nodes]]
id = "n1"
host = "10.0.0.1"
port = 6379
cluster-port = 7379   # if not port + 1000
peer-port = 16379     # if not port + 10000
zone = "rack-1"       # if not the host; decides where a new cluster places its replicas

[[cluster.nodes]]
id = "n2"
host = "10.0.0.2"
port = 6379"""


def _description(option: Option, details: str) -> str:
    choices = f"Values: {codes(option.parse.words)}." if isinstance(option.parse, Choice) else ""
    return " ".join(f"{option.about} {details} {choices}".split())


def _size(default: object) -> str:
    """Returns a default with a unit if it is a multiple of 1 MiB, which only sizes are. Otherwise returns no text."""
    if type(default) is not int or default == 0 or default % (1 << 20):
        return ""
    return f"{default >> 30}gb" if default % (1 << 30) == 0 else f"{default >> 20}mb"


def _toml(default: object) -> str:
    return json.dumps(_size(default) or (default if type(default) in (bool, int, float, tuple) else as_text(default)))


def _row(option: Option, details: str) -> tuple[str, str, str, str]:
    name = f"`{option.name}`" if option.flag == f"--{option.name}" else f"`{option.name}` (`{option.flag}`)"
    default = _size(option.default) or as_text(option.default)
    shown = f"`{default}`" if default else "none"
    return name, shown, "yes" if option.live else "no", _description(option, details)


def section() -> Iterator[str]:
    """Yields the blocks of the page's generated section."""
    for title, details in SECTIONS.items():
        yield f"## {title}"
        rows = [_row(options()[name], text) for name, text in details.items()]
        yield table(("Option", "Default", "`CONFIG SET`", "Description"), rows)
    yield paragraph(_NODES)
    yield f"```toml\n{_NODES_EXAMPLE}\n```"
    yield from _redis_parameters()


def _redis_parameters() -> Iterator[str]:
    yield "## Redis parameters"
    yield paragraph(
        "`CONFIG GET` also shows Redis's parameters. An option with the name of a Redis parameter has the same values,"
        " errors and effect, except as listed here. Sizes that overflow 64 bits are rejected, whereas Redis wraps"
        " around."
    )
    differences = NOTES["parameters"] | {name: f"missing; {why}" for name, why in NOTES["absent-parameters"].items()}
    rows = [(f"`{name}`", sentence(note)) for name, note in sorted(differences.items())]
    yield table(("Parameter", "Difference"), rows)
    yield "### Fixed parameters"
    yield paragraph(
        "These can be read, but `CONFIG SET` answers `can't set immutable config` to any other value. Those without a"
        " value below are empty. `cluster-enabled` is `yes` in the cluster view."
    )
    yield paragraph(", ".join(f"`{name}`" + (f" ({value})" if value else "") for name, value in sorted(FIXED.items())))
    yield "### Parameters without effect"
    yield paragraph(
        "These can be set and read back until the node stops, so that tools that set them keep working. The listpack"
        " and intset limits affect only `OBJECT ENCODING`."
    )
    yield paragraph(codes(sorted(WITHOUT_EFFECT)))
    yield "### Aliases"
    yield table(("Alias", "Parameter"), ((f"`{alias}`", f"`{name}`") for alias, name in sorted(ALIASES.items())))


def example() -> Iterator[str]:
    """Yields the blocks of conf/respkv.toml, in which every option is commented out."""
    yield _EXAMPLE_HEAD
    for title, details in SECTIONS.items():
        yield "\n" + f"# ---- {title} ".ljust(WIDTH, "-")
        if all(name.startswith("cluster.") for name in details):
            yield "# [cluster]"
        for name, text in details.items():
            option = options()[name]
            about = _description(option, text) + (" CONFIG SET can change it." if option.live else "")
            yield f"{paragraph(about, '# ')}\n# {name.removeprefix('cluster.')} = {_toml(option.default)}"
    yield "\n".join([paragraph(_NODES, "# "), "#", *(f"#   {line}".rstrip() for line in _NODES_EXAMPLE.splitlines())])
