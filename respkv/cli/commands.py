"""Declares the subcommands of `respkv`, with their flags and help texts."""

from __future__ import annotations

import inspect
import re
import shlex
from collections.abc import Sequence
from dataclasses import asdict
from itertools import pairwise
from typing import Annotated, Any

from cyclopts import App, CycloptsError, Group, Parameter
from cyclopts.exceptions import UnknownCommandError, UnknownOptionError, UnusedCliTokensError
from cyclopts.help import ColumnSpec, DefaultFormatter, DescriptionRenderer, NameRenderer

from respkv.admin.client import ClientError
from respkv.admin.tls import move_to_environment
from respkv.cli import backup_commands, change_commands, node_commands, transfer_commands
from respkv.cli.connection import DEFAULT_URL, LIST_HELP, NO_TLS, TLS_HELP, TlsFlags, Url
from respkv.cli.credentials import AUTH_VARIABLE, redacted
from respkv.cli.flags import VERSION_LINE
from respkv.cli.output import print_error, refuse, resolve_path_argument
from respkv.cli.server import CHECK_FLAG, known_flags
from respkv.cli.urls import split_list
from respkv.config import Option, options
from respkv.config.redis import as_text
from respkv.config.redis_directives import redis_only
from respkv.config.tree import ENGINES
from respkv.config.typed import password_option, shown_name
from respkv.config.values import Choice
from respkv.text.address import HostPort

ABOUT = """A sharded, replicated, durable and linearizable server for the Redis protocol.

Start here:

    respkv cluster ./data     three local nodes, on the ports 7001 to 7003
    respkv server             one node at 127.0.0.1:6379, data in ./respkv-data
    respkv shell              send commands; any Redis client works too
    respkv status             shard leaders and replication lag
    respkv import dump.rdb    load an RDB file from Redis or Valkey

Run `respkv COMMAND --help` for details.
"""

SERVER = """Runs one node in the foreground until SIGTERM or Ctrl-C.

For example:

    respkv server --dir /var/lib/respkv --port 6379
    respkv server --config /etc/respkv/respkv.toml --log-level debug
    respkv server /etc/redis/redis.conf --loglevel warning
    decrypt redis.conf.enc | respkv server -
    RESPKV_REQUIREPASS=secret respkv server

Every option can be set by a flag, an environment variable (RESPKV_PORT=7001)
or the TOML file, in that order of precedence.
`respkv example config` prints a file that documents all options.

A redis.conf and the flags of redis-server (--appendonly, --save, --loglevel,
--logfile and others) are accepted too. Settings without effect are logged, and
security settings that respkv cannot enforce are refused.

--check-config prints what a start would refuse or warn of, and changes nothing,
so the node may be running. The exit status is 0 unless a start would be refused.
Given the machine.toml of `respkv cluster`, it checks each process. It does not
look for corruption; `respkv check` does.
"""

CLUSTER = """Runs a cluster on this machine, with one process per node.

For example:

    respkv cluster ./data                   3 nodes, 1 shard, 3 replicas
    respkv cluster ./data --nodes 5 --shards 5 --port 9001
    respkv cluster ./data --hosts 127.0.0.1,127.0.0.2,127.0.0.3
    respkv cluster ./data --init-only       only write DIR/node-*/respkv.toml

The first run writes DIR/node-1/respkv.toml and so on; later runs use these
files unchanged. Node i listens on three ports:

    port + i - 1    standalone view     redis-cli -p 7001
    1000 higher     cluster view        redis-cli -c -p 8001
    10000 higher    peer traffic

With --sentinel-port 26379, node i also serves Redis Sentinel clients on port
26379 + i - 1. With --metrics-port 9121, it serves the web dashboard and
Prometheus metrics on port 9121 + i - 1. That flag also applies, for one run, to
existing files that set no metrics-port.

Several shards spread the load over several leaders. Commands and transactions
that span shards are atomic, but slower; keys with the same hash tag, such as
{user1}:name and {user1}:age, are on the same shard.

Each node logs to DIR/node-i/respkv.log. Ctrl-C stops the nodes that this
command started. A node that is already running is left alone; a node that
exits is reported and not restarted. A node that was removed from the cluster
is not started. Variables such as RESPKV_REQUIREPASS apply to all nodes, and
those that restrict access are saved in the nodes' files.

With --processes, it runs one node per core behind one client port, restarts
nodes that exit, and divides the memory limits. Its settings are in
DIR/machine.toml. docs/scaling.md has the details.

    respkv cluster ./data --processes auto        then: redis-cli -p 6379

To found a cluster of several machines, or to add a machine, set the same
RESPKV_CLUSTER_SECRET and RESPKV_REQUIREPASS on each:

    respkv cluster DIR --processes 4 --hosts 10.0.0.1,10.0.0.2,10.0.0.3 \\
        --host 10.0.0.1
    respkv cluster DIR --processes auto --join 10.0.0.1:6379 --host 10.0.0.4
"""

SHELL = """Sends commands to a server and prints the replies, as redis-cli does.

For example:

    respkv shell --url localhost:7001 SET greeting hello
    respkv shell --url localhost:7001 < commands.txt
    respkv shell --url localhost:7001          a prompt
    respkv shell --url localhost:7001/2 -x SET photo < photo.jpg
    respkv shell --url localhost:7001 --scan --pattern 'user:*'
    respkv shell --url localhost:7001,localhost:7002 --pipe < commands.txt

Options must come before the command. Without a command, it runs each line of
its input, or shows a prompt with history and Tab completion. SUBSCRIBE and
MONITOR print messages until Ctrl-C, which also ends a blocked command.

In the input, each error is also printed on standard error with its line number,
and the next line runs. The rest is not sent if the connection breaks, if a
command is unknown, or if one fails on which later lines depend: SELECT, SWAPDB,
MULTI, DISCARD, WATCH, UNWATCH, AUTH, HELLO, RESET, or a transaction with one of
them. A SELECT after MULTI is first tried on a second connection.

The input may be UTF-16, and have byte-order marks, CRLF or CR line ends, and
comment lines that start with #. A line is rejected if it has unbalanced quotes,
a stray CR or byte-order mark, "# text" after a command, or CLIENT REPLY OFF or
SKIP. A file with such a line is not run at all, and a pipe only up to it.

Each line waits for its reply, so load data with --pipe, which sends many
commands at a time under the same rules. It also reads RESP, and ends with the
numbers of errors and replies. If the connection breaks, it names the lines that
may have been applied. It treats these as errors: SUBSCRIBE, MONITOR, a command
after QUIT, and a truncated RESP command.

If --url lists several nodes, the shell stays with the first that is ready, and
names it on standard error unless it is the first of the list. Give only one
node for commands that concern a node, such as CONFIG SET, INFO and SHUTDOWN.

No data command is sent twice. After a broken connection or Ctrl-C, the prompt
reconnects with its last login and database, but without MULTI and WATCH. If the
password has changed, type AUTH. On a terminal, control characters in replies are
always escaped. The history is in ~/.respkv_history, or RESPKVCLI_HISTFILE.

The exit status is 1 if any reply is or contains an error, WATCH aborts a
transaction, the connection breaks, or the input is not run to its end. Leaving
the prompt gives 0.
"""

STATUS = """Shows nodes, shards, leaders, replication lag and the running change.

For example:

    respkv status
    RESPKVCLI_AUTH=password respkv status --url 10.0.0.1:6379
    respkv status --url localhost:7001 --json

The exit status is 1 in these cases, and otherwise 0, even with warnings:

    a node      is down, not ready, cut off, degraded or at maxclients, refuses
                the query, or is paused by CLIENT PAUSE ALL
    a shard     has no leader, has lost a key, or runs a script or function
                that has taken 5 seconds or causes BUSY
    a replica   is catching up, is corrupt, or is known to differ

docs/reference/status.md describes the JSON document.
"""

VERIFY = """Compares the checksums of each shard's replicas while the cluster serves.

For example:

    respkv verify --url 10.0.0.1:6379

It needs a user with the right to run CLUSTER VERIFY (@admin). The exit status
is 0 if all replicas match, 1 if some differ or on an error, and 3 if some could
not be compared.
"""

TOP = """Shows live cluster activity, refreshed every second: nodes, shards, commands,
latency, memory and slow commands. Press q or Ctrl-C to quit.

For example:

    respkv top --url localhost:7001
"""

CHECK = """Verifies every byte of a stopped node's data: the data files of all shards,
and the journal. It modifies nothing.

For example:

    respkv check ./data/node-1

The exit status is 0 if the data is intact, 1 if it is corrupt (one line per
finding) or its node would refuse to start, and 2 if DIR is not a node's
directory or is in use.
"""

CONVERT = """Converts the data of a stopped node to another storage engine.

For example:

    respkv convert ./data/node-1 --to rocksdb

Then set `engine` in the node's configuration, and start it. Replicas may use
different engines, so a cluster keeps serving if its nodes are converted one at
a time. Each shard is copied before its old files are deleted, which needs free
disk space. If the command is interrupted, run it again.

The exit status is 0 on success, 1 on corruption or a disk error, and 2 if DIR
is not a stopped node's directory or the disk has too little space.
"""

RECOVER = """Rebuilds a cluster from the survivors of a lost majority, or from a backup.
It MAY LOSE ACKNOWLEDGED WRITES: use it only if the other nodes are lost for good.

Stop all survivors first. If their directories are on this machine:

    respkv recover /var/lib/respkv
    respkv recover ./data/node-1 ./data/node-4

If they are on several machines, save a summary on each, copy all summaries to
each machine, and run the second command on each:

    respkv recover /var/lib/respkv --save-summary n1.json
    respkv recover /var/lib/respkv --summaries n1.json n4.json

Each shard keeps its most recent surviving log. All other nodes are removed and
fenced off. The command prints what may be lost and asks for confirmation. If it
is interrupted, run it again. Then start the survivors as usual, and grow the
cluster with `respkv server --join` and `respkv shard replicas`.

It refuses while other members answer and the cluster still has a majority.

A directory of cluster version 1 needs the node's configuration: pass the file
instead of DIR, unless it is DIR/respkv.toml or set by RESPKV_* variables.
"""

RESET_USERS = """Resets users to their definition in a node's configuration, without a login.
Use it to regain access, or if a node cannot read the stored users.

Run it once, on the directory of any running node, as that node's user or root:

    respkv reset-users /var/lib/respkv

The users in that node's requirepass, user and aclfile options take effect on
all nodes. Other users and all data are kept. docs/security.md has the details.

Repeating the command is safe. The exit status is 0 once the connected nodes
enforce the users, 1 if that was not confirmed, and 2 if no node runs in DIR.
"""

KEYSLOT = """Prints the hash slot of a key. With --url, also prints the shard that owns
the slot and its leader.

For example:

    respkv keyslot user:1000
    respkv keyslot '{user:1000}.cart' --url localhost:7001
"""

EXAMPLE = """Prints a configuration or deployment file.

For example:

    respkv example config > respkv.toml
    respkv example systemd > /etc/systemd/system/respkv.service

NAME is one of:

    config              every option with its default, commented out
    systemd             a unit that starts this installation of respkv
    systemd-backup      a unit for continuous backup
    systemd-standby     a unit that keeps a standby current
    kubernetes          a StatefulSet of three nodes
    kubernetes-backup   a Deployment for continuous backup
    haproxy             one address for all nodes
    prometheus          a scrape configuration
    alerts              Prometheus alert rules
    grafana             a dashboard
"""

_SERVER_FLAGS = ("--port", "-p", "--host", "--hostname", "--tls", "-u", "--uri")
_PASSWORD = f"The password can be given in {AUTH_VARIABLE}."

app = App(name="respkv", version=VERSION_LINE, version_flags=["--version"], help=ABOUT, help_format="plaintext")
app.default_parameter = Parameter(negative="")  # no generated --no-FLAG or --empty-FLAG
for _group in change_commands.GROUPS:
    app.command(_group)
app.command(backup_commands.backup)
app.command(backup_commands.restore, name="restore", help=backup_commands.RESTORE)
app.command(node_commands.config)
app.command(node_commands.health, name="health", help=node_commands.HEALTH)


def run(words: Sequence[str]) -> int:
    """Runs the command line `words` and returns the exit status. Raises ClientError, ConfigError and OSError."""
    if words and words[0] in ("import", "export"):
        words = [transfer_commands.STANDARD_STREAM if word == "-" else word for word in words]
    if words and words[0] == "shell":
        from respkv.cli.shell.options import separate_options

        words = ["shell", *separate_options(words[1:])]
    try:
        result = app(words, exit_on_error=False, print_error=False, result_action="return_value")
    except UnusedCliTokensError as error:
        reason = f"unexpected argument {error.unused_tokens[0]!r}" if error.unused_tokens else str(error)
        return refuse(redacted(reason, words))
    except UnknownOptionError as error:
        return refuse(redacted(_url_advice(error, words) or _password_advice(error, words) or str(error), words))
    except UnknownCommandError as error:
        return refuse(redacted(_server_advice(words[0]) or str(error), words))
    except CycloptsError as error:
        return refuse(redacted(str(error), words))
    return result if isinstance(result, int) else 0


def _server_advice(first_word: str) -> str | None:
    """Names the missing command if the command line starts with a node's flag, as that of redis-server does."""
    flag = first_word.partition("=")[0]
    if flag in known_flags() or (flag.startswith("--") and flag[2:] in redis_only()):
        return f"{flag}: a command must come first; to start a node, put its options after `respkv server`"
    return None


def _url_advice(error: UnknownOptionError, words: Sequence[str]) -> str | None:
    """Returns the `--url` to use if the unknown flag is one with which other tools select their server."""
    flag = (error.token.keyword or error.token.value).partition("=")[0]
    if flag not in _SERVER_FLAGS or not any("--url" in argument.names for argument in error.argument_collection):
        return None
    given = dict(pairwise([*(part for word in words for part in word.split("=", 1)), ""]))
    host = given.get("--host") or given.get("--hostname") or "127.0.0.1"
    port = given.get("--port") or given.get("-p") or "6379"
    address = HostPort(host, int(port)) if port.isdecimal() and re.fullmatch(r"[\w.:-]+", host) else "HOST:PORT"
    url = f"{'rediss://' if '--tls' in given else ''}{'HOST:PORT' if flag in ('-u', '--uri') else address}"
    return f"{flag}: unknown option; this command takes the server's address as --url {shlex.quote(url)}"


def _password_advice(error: UnknownOptionError, words: Sequence[str]) -> str | None:
    """Returns where the password goes if the unknown flag looks like one. `-a` is that of redis-cli."""
    flag = shown_name(error.token.keyword or error.token.value).removesuffix("...")
    if not (option := "requirepass" if flag == "-a" else password_option(flag)):
        return None
    if words[0] == "server":
        return f"{flag}: unknown option, did you mean --{option}?"
    if words[0] == "cluster":
        return f"{flag}: unknown option; set {option} in the nodes' files, or {options()[option].variable}"
    if not any("--url" in argument.names for argument in error.argument_collection):
        return None
    return (
        f"{flag}: unknown option; put the password in {AUTH_VARIABLE}, or the name of its file in {AUTH_VARIABLE}_FILE"
    )


def _server(*, check_config: bool = False, **flags: str | None) -> int:
    from respkv.cli import server

    given = {name.replace("_", "-"): value for name, value in flags.items() if value is not None}
    return (server.check if check_config else server.run)(move_to_environment(given))


def _help_text(option: Option) -> str:
    """Returns an option's description, followed by its choices and its default."""
    choices = f" [choices: {', '.join(option.parse.words)}]" if isinstance(option.parse, Choice) else ""
    default = as_text(option.default)
    return option.about + choices + (f" [default: {default}]" if default else "")


def _server_signature() -> inspect.Signature:
    """Builds the signature of `_server` with one flag per configuration option, so that --help lists them."""
    group = Group("Configuration options", sort_key=1)
    kind = inspect.Parameter.KEYWORD_ONLY

    def flag(name: str, about: str, annotation: Any = str | None) -> inspect.Parameter:
        hyphen = name == "bind"  # -::1 is an address, as in Redis
        cli = Parameter(name=f"--{name}", help=about, group=group, show_default=False, allow_leading_hyphen=hyphen)
        return inspect.Parameter(name.replace("-", "_"), kind, default=None, annotation=Annotated[annotation, cli])

    about = "TOML file or redis.conf to read (also RESPKV_CONFIG)."
    file = Annotated[str | None, Parameter(name="--config", help=about, show_default=False)]
    parameters = [inspect.Parameter("config", kind, default=None, annotation=file)]
    check = Annotated[bool, Parameter(name=CHECK_FLAG, help="Only check whether it would start.", show_default=False)]
    parameters.append(inspect.Parameter("check_config", kind, default=False, annotation=check))
    for option in options().values():
        parameters.append(flag(option.flag[2:], _help_text(option)))
    parameters.append(flag("cluster-nodes", "All nodes: n1=10.0.0.1:6379,n2=10.0.0.2:6379,..."))
    group = Group("TLS options for --join rediss://, if not the node's tls-* files", sort_key=2)
    parameters += [flag(name, about) for name, about in TLS_HELP.items()]
    return inspect.Signature(parameters, return_annotation=int)


_server.__signature__ = _signature = _server_signature()  # type: ignore[attr-defined]
_server.__annotations__ = {name: parameter.annotation for name, parameter in _signature.parameters.items()}

# Never wrap option names, however narrow the terminal is.
_COLUMNS = (
    ColumnSpec(renderer=NameRenderer(), style="cyclopts.name", no_wrap=True),
    ColumnSpec(renderer=DescriptionRenderer(), overflow="fold"),
)
app.command(_server, name="server", help=SERVER, help_formatter=DefaultFormatter(column_specs=_COLUMNS))


_HOSTS = "One address for all, or one per node; with --processes, one per founding machine. [default: 127.0.0.1]"


@app.command(name="cluster", help=CLUSTER)
def _cluster(
    directory: Annotated[str, Parameter(name="DIR", help="Directory for the nodes' configuration, data and logs.")],
    /,
    *,
    nodes: Annotated[int | None, Parameter(help="Number of nodes. [default: 3]")] = None,
    shards: Annotated[int | None, Parameter(help="Initial number of shards. [default: 1, or one per process]")] = None,
    replicas: Annotated[
        int | None, Parameter(help="Replicas per shard. [default: 3, or one per machine up to 3]")
    ] = None,
    port: Annotated[int | None, Parameter(help="Port of node 1. [default: 7001]")] = None,
    hosts: Annotated[str | None, Parameter(help=_HOSTS)] = None,
    sentinel_port: Annotated[int | None, Parameter(help="Sentinel port of node 1. [default: none]")] = None,
    metrics_port: Annotated[int | None, Parameter(help="Dashboard and metrics port of node 1. [default: none]")] = None,
    processes: Annotated[str | None, Parameter(help="Nodes behind the shared port: a number, or auto.")] = None,
    shared_port: Annotated[int | None, Parameter(help="With --processes: the client port. [default: 6379]")] = None,
    host: Annotated[str | None, Parameter(help="With --processes: this machine's address.")] = None,
    join: Annotated[str | None, Parameter(help="With --processes: members of a cluster, HOST:PORT,...")] = None,
    engine: Annotated[str | None, Parameter(help=f"Storage engine: {' or '.join(ENGINES)}. [default: bitcask]")] = None,
    init_only: Annotated[bool, Parameter(help="Write the configuration and exit.")] = False,
    tls: TlsFlags = NO_TLS,
) -> int:
    from respkv.cli import cluster
    from respkv.cli.cluster_files import ClusterFlags
    from respkv.constants.tunables import Tunables

    tls.export()
    wanted = ClusterFlags(
        nodes, shards, replicas, port, hosts, sentinel_port, processes, shared_port, host, join, engine, metrics_port
    )
    return cluster.run(
        resolve_path_argument("DIR", directory), wanted, Tunables.from_environment(), init_only=init_only
    )


_DATABASE = "The database to select. [default: that of --url, as in host:6379/2, or 0]"
_PATTERN = "With --scan, print only the keys that match this glob pattern."
_RAW = "Print values without types and quotes. [default: if the output is not a terminal]"


@app.command(name="shell", help=SHELL)
def _shell(
    *words: Annotated[str, Parameter(name="COMMAND", help="A command and its arguments.")],
    url: Url = DEFAULT_URL,
    database: Annotated[int | None, Parameter(name=("--database", "-n"), help=_DATABASE)] = None,
    reads_argument: Annotated[bool, Parameter(name="-x", help="Read the last argument from standard input.")] = False,
    scan: Annotated[bool, Parameter(help="Print the keys of the database.")] = False,
    pattern: Annotated[str | None, Parameter(help=_PATTERN, allow_leading_hyphen=True)] = None,
    pipe: Annotated[bool, Parameter(help="Pipeline the input, and print only errors and a summary.")] = False,
    raw: Annotated[bool | None, Parameter(help=_RAW, negative="--no-raw")] = None,
    tls: TlsFlags = NO_TLS,
) -> int:
    from respkv.cli.shell import command, options

    request = options.Request(
        words=words, reads_argument=reads_argument, scans=scan, pattern=pattern, pipes=pipe,
        url=url, tls=asdict(tls), database=database, is_raw=raw,
    )  # fmt: skip
    return command.run(request)


@app.command(name="status", help=STATUS)
def _status(
    *,
    url: Url = DEFAULT_URL,
    json: Annotated[bool, Parameter(help="Print JSON.")] = False,
    tls: TlsFlags = NO_TLS,
) -> int:
    from respkv.cli import status

    try:
        url = tls.url(url)
    except ClientError as error:
        if not json:
            raise
        print_error(error)
        url = tls.url(split_list(url)[0])  # a script still gets a document, as for a single node that is down
    return status.run(url, as_json=json)


@app.command(name="verify", help=VERIFY)
def _verify(
    *,
    url: Url = DEFAULT_URL,
    json: Annotated[bool, Parameter(help="Print JSON.")] = False,
    tls: TlsFlags = NO_TLS,
) -> int:
    from respkv.cli import verify

    return verify.run(tls.url(url), as_json=json)


@app.command(name="top", help=TOP)
def _top(
    *,
    url: Url = DEFAULT_URL,
    every: Annotated[float, Parameter(help="Refresh interval in seconds.")] = 1.0,
    once: Annotated[bool, Parameter(help="Print one sample and exit.")] = False,
    tls: TlsFlags = NO_TLS,
) -> int:
    from respkv.cli import top

    return top.run(tls.url(url), every, once=once)


@app.command(name="check", help=CHECK)
def _check(directory: Annotated[str, Parameter(name="DIR", help="The directory of one node.")], /) -> int:
    from respkv.cli import check

    return check.run(resolve_path_argument("DIR", directory))


@app.command(name="convert", help=CONVERT)
def _convert(
    directory: Annotated[str, Parameter(name="DIR", help="The directory of one node.")],
    /,
    *,
    to: Annotated[str, Parameter(help=f"The new engine: {' or '.join(ENGINES)}.")],
) -> int:
    from respkv.cli import convert

    return convert.run(resolve_path_argument("DIR", directory), to)


@app.command(name="recover", help=RECOVER)
def _recover(
    *paths: Annotated[str, Parameter(name="DIR", help="A survivor's data directory or configuration file.")],
    save_summary: Annotated[str | None, Parameter(help="Only write a summary of DIR to this file.")] = None,
    summaries: Annotated[
        list[str] | None,
        Parameter(consume_multiple=True, help="The summaries of all survivors, including DIR."),
    ] = None,
    recreate_lost_shards: Annotated[
        bool, Parameter(help="Recreate shards without a surviving replica as empty.")
    ] = False,
    rebuild_corrupt_shards: Annotated[
        bool, Parameter(help="Read all data, and rebuild corrupt shards without their unreadable keys.")
    ] = False,
    yes: Annotated[bool, Parameter(help="Do not ask for confirmation.")] = False,
    force: Annotated[bool, Parameter(help="Recover even if a majority still answers.")] = False,
    tls: TlsFlags = NO_TLS,
) -> int:
    from respkv.cli import recover

    flags = recover.Flags(
        save_summary=None if save_summary is None else resolve_path_argument("--save-summary", save_summary),
        summaries=[resolve_path_argument("--summaries", file) for file in summaries or ()],
        recreate_lost_shards=recreate_lost_shards,
        rebuild_corrupt_shards=rebuild_corrupt_shards,
        yes=yes,
        force=force,
        tls=tls.options(),
    )
    return recover.run([resolve_path_argument("DIR", path) for path in paths], flags)


@app.command(name="reset-users", help=RESET_USERS)
def _reset_users(directory: Annotated[str, Parameter(name="DIR", help="The directory of a running node.")], /) -> int:
    from respkv.cli import reset_users

    return reset_users.run(resolve_path_argument("DIR", directory))


@app.command(name="keyslot", help=KEYSLOT)
def _keyslot(
    name: Annotated[str, Parameter(name="KEY", help="The key.")],
    /,
    *,
    url: Annotated[
        str | None, Parameter(help=f"Any node of a running cluster. {LIST_HELP} {_PASSWORD}", show_default=False)
    ] = None,
    tls: TlsFlags = NO_TLS,
) -> int:
    from respkv.cli import keyslot

    return keyslot.run(name, None if url is None else tls.url(url))


@app.command(name="example", help=EXAMPLE)
def _example(name: Annotated[str, Parameter(name="NAME", help="The file to print.")], /) -> int:
    from respkv.cli import example

    return example.run(name)


app.command(transfer_commands.import_, name="import", help=transfer_commands.IMPORT)
app.command(transfer_commands.export, name="export", help=transfer_commands.EXPORT)
app.command(transfer_commands.compare, name="compare", help=transfer_commands.COMPARE)
