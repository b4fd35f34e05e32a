"""All commands of the command line, with their flags and help."""

from __future__ import annotations

import inspect
from collections.abc import Sequence
from typing import Annotated, Any

from cyclopts import App, CycloptsError, Group, Parameter
from cyclopts.exceptions import UnusedCliTokensError
from cyclopts.help import ColumnSpec, DefaultFormatter, DescriptionRenderer, NameRenderer

from respkv import __version__
from respkv.cli.credentials import AUTH_VARIABLE, SOURCE_AUTH_VARIABLE, redacted, with_password
from respkv.cli.words import path_given, refuse
from respkv.config import Option, options
from respkv.config.redis import as_text
from respkv.config.values import Choice

ABOUT = """A Redis-protocol server whose state you can trust: sharded, replicated, durable,
linearizable.

Start here:

    respkv cluster ./data     three nodes here; then: redis-cli -p 7001
    respkv server             one node at 127.0.0.1:6379, data in ./respkv-data
    respkv status             who leads what, and how far each replica is
    respkv import dump.rdb    what another server has saved

`respkv COMMAND --help` tells more.
"""

SERVER = """Runs one node in the foreground until SIGTERM or Ctrl-C.

For example:

    respkv server --dir /var/lib/respkv --port 6379
    respkv server --config /etc/respkv/respkv.toml --log-level debug
    RESPKV_REQUIREPASS=secret respkv server

Every option can be a flag, a variable of the environment (RESPKV_PORT=7001) or
a line of the TOML file; the first of these that has it counts.
conf/respkv.toml explains them all.
"""

CLUSTER = """Runs a whole cluster on this machine, each node as a process of its own.

For example:

    respkv cluster ./data                   3 nodes, 1 shard, on all of them
    respkv cluster ./data --nodes 5 --shards 5 --port 9001
    respkv cluster ./data --hosts 127.0.0.1,127.0.0.2,127.0.0.3
    respkv cluster ./data --init-only       only write DIR/node-*/respkv.toml

The first run writes DIR/node-1/respkv.toml and so on; later runs use these
files as they are. Node i listens at three ports:

    port + i - 1    standalone view     redis-cli -p 7001
    1000 higher     cluster view        redis-cli -c -p 8001
    10000 higher    the other nodes

Several shards have leaders on several nodes, which share the load. But then a
transaction, or a command with several keys, needs all its keys on one shard.

Each node logs to DIR/node-i/respkv.log. Ctrl-C stops the nodes that this
command started. A node that runs already is left alone; one that ends is
reported and not started again.
"""

STATUS = """Shows nodes, shards, leaders and how far each replica is.

For example:

    respkv status
    RESPKVCLI_AUTH=password respkv status --url 10.0.0.1:6379
    respkv status --url localhost:7001 --json

Exit status 0 if every node answers and is ready, and every shard has a leader,
else 1. A node that is cut off from a majority is not ready. Warnings about
unsafe settings do not change the exit status.
"""

TOP = """Shows what the cluster is doing, anew every second: nodes, shards, commands,
latency, memory, and slow commands. Ctrl-C ends it.

For example:

    respkv top --url localhost:7001
"""

CHECK = """Verifies every byte of a stopped node's data: the Bitcask files of all shards,
and the journal. Changes nothing.

For example:

    respkv check ./data/node-1

Exit status 0 if all is well; 1 if there is damage, each finding on a line;
2 if DIR is not a node's directory or is in use.
"""

KEYSLOT = """Tells the hash slot of a key, and with --url which shard and node of a running
cluster has it.

For example:

    respkv keyslot user:1000
    respkv keyslot '{user:1000}.cart' --url localhost:7001
"""

IMPORT = """Copies all data of another server into this one: from an RDB file, or from a
running Redis, Valkey or Redis Cluster.

For example:

    respkv import dump.rdb
    respkv import redis://10.0.0.1:6379 --url localhost:7001

From a running server it copies what is there and then every write that
follows, as a replica would. Stop what writes to the old server, end this with
Ctrl-C, and let clients use the new one: nothing is lost.

If it is interrupted, run it again: with --replace from a file, and with an
emptied target from a running server, where keys may be deleted meanwhile.
"""

EXPORT = """Writes all keys and functions to an RDB file, as a backup or for redis-server.

For example:

    respkv export backup.rdb --url localhost:7001
    respkv import backup.rdb --url localhost:9001     into another cluster

    respkv export | gzip > backup.rdb.gz
    gunzip < backup.rdb.gz | respkv import

Each shard is written as of one moment, while clients go on.
"""

COMPARE = """Compares all keys of two servers, and prints those that differ.

For example:

    respkv compare redis://10.0.0.1:6379 --url localhost:7001

Exit status 0 if they are alike, else 1.
"""

_PASSWORD = f"The password may be in {AUTH_VARIABLE}."
_SOURCE_PASSWORD = f"The password may be in {SOURCE_AUTH_VARIABLE}."
_URL = Annotated[str, Parameter(help=f"Any node of the cluster. {_PASSWORD}")]

app = App(
    name="respkv", version=f"respkv {__version__}", version_flags=["--version"], help=ABOUT, help_format="plaintext"
)


def run(words: Sequence[str]) -> int:
    """Does what `words` ask for and returns the exit status. Raises ConfigError and OSError."""
    try:
        result = app(words, exit_on_error=False, print_error=False, result_action="return_value")
    except UnusedCliTokensError as error:
        reason = f"unexpected argument {error.unused_tokens[0]!r}" if error.unused_tokens else str(error)
        return refuse(redacted(reason, words))
    except CycloptsError as error:
        return refuse(redacted(str(error), words))
    return result if isinstance(result, int) else 0


def _server(**flags: str | None) -> int:
    from respkv.cli import server

    return server.run({name.replace("_", "-"): value for name, value in flags.items() if value is not None})


def _about(option: Option) -> str:
    """Its sentence, what may be chosen, and the default as it would be written."""
    choices = f" [choices: {', '.join(option.parse.words)}]" if isinstance(option.parse, Choice) else ""
    default = as_text(option.default)
    return option.about + choices + (f" [default: {default}]" if default else "")


def _server_signature() -> inspect.Signature:
    """`_server` with one flag for every option of the configuration, so that --help lists them."""
    group = Group("Options of the configuration", sort_key=1)
    kind = inspect.Parameter.KEYWORD_ONLY

    def flag(name: str, about: str, annotation: Any = str | None) -> inspect.Parameter:
        hyphen = name == "bind"  # -::1 is an address, as in Redis
        cli = Parameter(name=f"--{name}", help=about, group=group, show_default=False, allow_leading_hyphen=hyphen)
        return inspect.Parameter(name.replace("-", "_"), kind, default=None, annotation=Annotated[annotation, cli])

    about = "TOML file to read (also RESPKV_CONFIG)."
    file = Annotated[str | None, Parameter(name="--config", help=about, show_default=False)]
    parameters = [inspect.Parameter("config", kind, default=None, annotation=file)]
    for option in options().values():
        parameters.append(flag(option.flag[2:], _about(option)))
    parameters.append(flag("cluster-nodes", "All nodes: n1=10.0.0.1:6379,n2=10.0.0.2:6379,..."))
    return inspect.Signature(parameters, return_annotation=int)


_server.__signature__ = _signature = _server_signature()  # type: ignore[attr-defined]
_server.__annotations__ = {name: parameter.annotation for name, parameter in _signature.parameters.items()}

# Long names are shown whole, however narrow the terminal.
_COLUMNS = (
    ColumnSpec(renderer=NameRenderer(), style="cyclopts.name", no_wrap=True),
    ColumnSpec(renderer=DescriptionRenderer(), overflow="fold"),
)
app.command(_server, name="server", help=SERVER, help_formatter=DefaultFormatter(column_specs=_COLUMNS))


@app.command(name="cluster", help=CLUSTER)
def _cluster(
    directory: Annotated[str, Parameter(name="DIR", help="Where the nodes keep everything.")],
    /,
    *,
    nodes: Annotated[int | None, Parameter(help="Number of nodes. [default: 3]")] = None,
    shards: Annotated[int | None, Parameter(help="Number of shards. [default: 1]")] = None,
    replicas: Annotated[int | None, Parameter(help="Nodes that hold each shard. [default: 3]")] = None,
    port: Annotated[int | None, Parameter(help="Port of node 1. [default: 7001]")] = None,
    hosts: Annotated[str | None, Parameter(help="One address for all, or one per node. [default: 127.0.0.1]")] = None,
    init_only: Annotated[bool, Parameter(negative="", help="Write the configuration and stop.")] = False,
) -> int:
    from respkv.cli import cluster

    wanted = cluster.Wanted(nodes, shards, replicas, port, hosts)
    return cluster.run(path_given("DIR", directory), wanted, init_only=init_only)


@app.command(name="status", help=STATUS)
def _status(
    *,
    url: _URL = "redis://127.0.0.1:6379",
    json: Annotated[bool, Parameter(negative="", help="Print JSON.")] = False,
) -> int:
    from respkv.cli import status

    return status.run(with_password(url), as_json=json)


@app.command(name="top", help=TOP)
def _top(
    *,
    url: _URL = "redis://127.0.0.1:6379",
    every: Annotated[float, Parameter(help="Seconds between two looks.")] = 1.0,
    once: Annotated[bool, Parameter(negative="", help="Show one second, and end.")] = False,
) -> int:
    from respkv.cli import top

    return top.run(with_password(url), every, once=once)


@app.command(name="check", help=CHECK)
def _check(directory: Annotated[str, Parameter(name="DIR", help="The directory of one node.")], /) -> int:
    from respkv.cli import check

    return check.run(path_given("DIR", directory))


@app.command(name="keyslot", help=KEYSLOT)
def _keyslot(
    key: Annotated[str, Parameter(name="KEY", help="The key.")],
    /,
    *,
    url: Annotated[
        str | None, Parameter(help=f"Any node of a running cluster. {_PASSWORD}", show_default=False)
    ] = None,
) -> int:
    from respkv.cli import keyslot

    return keyslot.run(key, None if url is None else with_password(url))


_SOURCE = f"An RDB file, or redis://[[user]:password@]host:port. {_SOURCE_PASSWORD} [default: the input]"
_FILE = "The file to write; it must not be there. [default: the output]"


@app.command(name="import", help=IMPORT)
def _import(
    source: Annotated[str, Parameter(name="SOURCE", help=_SOURCE, show_default=False)] = "",
    /,
    *,
    url: _URL = "redis://127.0.0.1:6379",
    replace: Annotated[bool, Parameter(negative="", help="Overwrite keys that are there already.")] = False,
    once: Annotated[bool, Parameter(negative="", help="Copy what is there, and do not follow.")] = False,
) -> int:
    from respkv.cli import moving

    if moving.is_address(source):
        source = with_password(source, SOURCE_AUTH_VARIABLE)
    return moving.run_import(source, with_password(url), replaces=replace, once=once)


@app.command(name="export", help=EXPORT)
def _export(
    file: Annotated[str, Parameter(name="FILE", help=_FILE, show_default=False)] = "",
    /,
    *,
    url: _URL = "redis://127.0.0.1:6379",
) -> int:
    from respkv.cli import moving

    url = with_password(url)
    return moving.run_export(path_given("FILE", file), url) if file else moving.run_export_to_stream(url)


@app.command(name="compare", help=COMPARE)
def _compare(
    source: Annotated[str, Parameter(name="SOURCE", help=f"The other server: redis://host:port. {_SOURCE_PASSWORD}")],
    /,
    *,
    url: _URL = "redis://127.0.0.1:6379",
) -> int:
    from respkv.cli import moving

    return moving.run_compare(with_password(source, SOURCE_AUTH_VARIABLE), with_password(url))
