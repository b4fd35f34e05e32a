"""Declares the command group `respkv backup` and `respkv restore`, with their flags and help texts."""

from __future__ import annotations

import os
from dataclasses import asdict
from pathlib import Path
from typing import Annotated, Literal

from cyclopts import App, Parameter

from respkv.cli.connection import DEFAULT_URL, LIST_HELP, NO_SENTINEL, NO_TLS, SentinelFlags, TlsFlags, Url
from respkv.cli.credentials import AUTH_VARIABLE
from respkv.cli.output import refuse, resolve_path_argument
from respkv.reporting import suggestions

RUN = """Backs up a cluster continuously, until SIGTERM or Ctrl-C.

For example:

    respkv backup run /mnt/backup --url 10.0.0.1:6379,10.0.0.2:6379
    respkv backup run s3://bucket/prefix --url 10.0.0.1:6379 --retention 30d

It stores a base copy, and then follows the log of every shard. While the
cluster or the destination fails, it retries and reports the problem. It can be
stopped at any moment, and continues where the archive ends.

The exit status is 0 if all writes before the signal can be restored. It is 1 if
that takes over 20 seconds, if the cluster refuses the credentials, or if DEST
belongs to another cluster or another running archiver.
"""

LIST = """Shows the restorable periods of an archive, its gaps and its flushes.

For example:

    respkv backup list /mnt/backup

It reads only the headers of the objects. The exit status is 1 if it finds a
missing or corrupt object, or if nothing can be restored yet.
"""

VERIFY = """Checks every object of an archive, and restores its newest point as a trial.

For example:

    respkv backup verify /mnt/backup

The archiver may keep running. The trial needs room in TMPDIR for the data of
all shards. The exit status is 1 if an object is bad, if the trial fails, or if
the newest writes in the archive cannot be restored.
"""

CHANGES = """Prints a line of JSON for each key that was written or deleted, and each flush.

For example:

    respkv backup changes /mnt/backup --since '1h ago' --match 'cart:17'
    respkv backup changes /mnt/backup --after "$CURSOR" --follow --progress

A line has these fields:

    cursor      pass it to --after, to continue with the next line
    time        pass it to `respkv restore --at`, for the state just before
    event       written, deleted or flushed
    database    null for a FLUSHALL
    key         absent for a flush; key_base64 replaces it unless it is UTF-8
    shard       present if a flush has deleted only the keys of that shard

With --progress, a line with the event `progress` has only a cursor and a time.
It keeps a consumer's cursor from expiring while no change matches.

--since and --until take the times of `respkv restore --at`. The exit status is
1 if the archive lacks a part of the requested period. Unless it continues after
a cursor, the command first reads a base copy, which needs room in TMPDIR for
the data of all shards.
"""

FORGET = """Makes all nodes forget the archivers that were stopped for good.

For example:

    respkv backup forget --url 10.0.0.1:6379

The nodes then stop retaining their logs for them, and stop reporting the age of
their backups. A running archiver is known again within seconds. The exit
status is 1 if a node was not reached.
"""

RESTORE = """Restores a point in time from the archive of `respkv backup run`, into an RDB
file or a running cluster of any shape.

For example:

    respkv restore /mnt/backup --to newest.rdb
    respkv restore /mnt/backup --at '10m ago' --url localhost:9001
    respkv restore /mnt/backup --before-flush --url localhost:7001 \\
        --keep-existing
    respkv restore /mnt/backup --at 14:05 --match 'cart:*' --to carts.rdb.gz
    respkv restore /mnt/backup --url standby:6379 --follow

The default is the newest restorable point. --at restores the state just before
a time, which can have these forms:

    '10m ago', '1h30m ago', '10 minutes ago'
    14:05, '14:05 UTC'            the most recent such time of day
    '2030-01-31 14:05:00'         local time
    2030-01-31T14:05:00+01:00, '2030-01-31 13:05:00.250000 UTC'
    1896095100.25, 1896095100250  Unix time in seconds or milliseconds

--before-flush restores the keys and search indexes that the newest flush has
deleted, or the flush at the time of --at. Flushes within a second of each other
count as one.

A target that has keys within the restored databases and --match is refused,
unless --keep-existing or --replace is given. Neither removes its other keys.
The restore needs room in TMPDIR for the data of all shards.

With --follow, the target is a standby: a respkv cluster, or a standalone Redis
or Valkey, that has none of the selected keys at first. The command keeps it
current until SIGTERM or Ctrl-C, and can be killed at any moment. It resumes
from the position in the target's key respkv:standby. The exit status is 0 if
the target has all that the archive had at the signal, and passes a last check.

After a gap, a new timeline or a difference, add --resync once. It overwrites
the standby with the newest point, deletes the selected keys, functions and
indexes that this point lacks, and then follows. A server without a position
is refused.
"""

Dest = Annotated[str, Parameter(name="DEST", help="The archive: a directory, or s3://BUCKET/PREFIX.")]
Timeline = Annotated[int | None, Parameter(help="The timeline, if several could be meant.")]
LogFormat = Annotated[Literal["console", "json"], Parameter(help="Human-readable, or JSON lines.")]

backup = App(name="backup", help="Runs a continuous backup, and inspects its archive.", version_flags=[])


@backup.command(name="run", help=RUN)
def _run(
    destination: Dest,
    /,
    *,
    url: Url = DEFAULT_URL,
    retention: Annotated[
        str | None, Parameter(help="How long the past stays restorable. [default: the archive's, or 7d for a new one]")
    ] = None,
    shorten_now: Annotated[
        bool, Parameter(help="Apply a --retention that is shorter than before at once, not after a day.")
    ] = False,
    base_every: Annotated[str, Parameter(help="Longest time between base copies.")] = "1d",
    interval: Annotated[str, Parameter(help="Time between reads of the logs, from 10ms to 1m.")] = "1s",
    log_format: LogFormat = "console",
    tls: TlsFlags = NO_TLS,
) -> int:
    from respkv.cli import backup

    schedule = backup.schedule_of(retention, base_every, interval, shortens_now=shorten_now)
    return backup.run_archiver(destination, tls.urls(url), schedule, log_format)


@backup.command(name="list", help=LIST)
def _list(destination: Dest, /, *, json: Annotated[bool, Parameter(help="Print JSON.")] = False) -> int:
    from respkv.cli import backup_list

    return backup_list.run(destination, as_json=json)


@backup.command(name="verify", help=VERIFY)
def _verify(destination: Dest, /) -> int:
    from respkv.cli import restore

    return restore.run_verify(destination)


@backup.command(name="changes", help=CHANGES)
def _changes(
    destination: Dest,
    /,
    *,
    since: Annotated[str | None, Parameter(help="The first time. [default: the start of the newest period]")] = None,
    until: Annotated[
        str | None, Parameter(help="Stop before this time. [default: now, unless --follow is given]")
    ] = None,
    after: Annotated[str | None, Parameter(help="Continue after the line with this cursor.")] = None,
    follow: Annotated[bool, Parameter(help="Wait for further changes.")] = False,
    progress: Annotated[bool, Parameter(help="Also print lines that only advance the cursor.")] = False,
    timeline: Timeline = None,
    database: Annotated[int | None, Parameter(help="Print only the changes of this database.")] = None,
    match: Annotated[str | None, Parameter(help="Print only flushes, and the keys that match this pattern.")] = None,
) -> int:
    from respkv.cli import backup_changes, restore

    scope = restore.selection_of(database, match, with_functions=False, with_users=False)
    request = backup_changes.Request.parse(since, until, after, timeline, follows=follow, with_progress=progress)
    return backup_changes.run(destination, request, scope)


@backup.command(name="forget", help=FORGET)
def _forget(*, url: Url = DEFAULT_URL, tls: TlsFlags = NO_TLS) -> int:
    from respkv.cli import backup

    return backup.run_forget(tls.url(url))


_URL = f"Any node of the cluster to load. {LIST_HELP} The password can be given in {AUTH_VARIABLE}."
_FUNCTIONS = "Include the function libraries. [default: unless --before-flush, --database or --match is given]"


def restore(
    destination: Dest,
    /,
    *,
    at: Annotated[str | None, Parameter(help="The time to restore. [default: the newest]")] = None,
    before_flush: Annotated[bool, Parameter(help="Restore only what a FLUSHALL or FLUSHDB has deleted.")] = False,
    timeline: Timeline = None,
    to: Annotated[str | None, Parameter(help="The RDB file to write. A name that ends in .gz selects gzip.")] = None,
    url: Annotated[str | None, Parameter(help=_URL)] = None,
    database: Annotated[int | None, Parameter(help="Restore only this database.")] = None,
    match: Annotated[str | None, Parameter(help="Restore only the keys that match this glob pattern.")] = None,
    keep_existing: Annotated[bool, Parameter(help="Add only keys that the target lacks.")] = False,
    replace: Annotated[bool, Parameter(help="Overwrite existing keys, or an existing file.")] = False,
    functions: Annotated[bool | None, Parameter(negative="--no-functions", help=_FUNCTIONS)] = None,
    users: Annotated[bool, Parameter(help="Include the ACL users and their password hashes.")] = False,
    follow: Annotated[bool, Parameter(help="Keep the target current. --url may name its Sentinels.")] = False,
    resync: Annotated[bool, Parameter(help="With --follow, first copy everything again, in place.")] = False,
    metrics_port: Annotated[int | None, Parameter(help="With --follow, serve Prometheus metrics on this port.")] = None,
    metrics_bind: Annotated[str, Parameter(help="The address of --metrics-port.")] = "127.0.0.1",
    log_format: LogFormat = "console",
    tls: TlsFlags = NO_TLS,
    sentinel: SentinelFlags = NO_SENTINEL,
) -> int:
    from respkv.system.imports import import_without

    import_without("structlog", "rich")
    from respkv.cli import restore

    if os.path.isfile(destination):  # noqa: PTH113 - never raises
        if url is not None:
            suggestions.use_server(url, asdict(tls))
        command = suggestions.suggest("import", Path(destination))
        return refuse(f"DEST is a file, not the archive of a continuous backup; load an RDB file with {command}")
    if (to is None) == (url is None):
        return refuse("give either --to FILE or --url URL")
    if keep_existing and replace:
        return refuse("--keep-existing cannot be combined with --replace")
    if url is None and (keep_existing or tls != NO_TLS):
        return refuse(f"{'--keep-existing needs' if keep_existing else 'the TLS options need'} --url")
    if not follow and (resync or metrics_port is not None or log_format != "console"):
        return refuse("--resync, --metrics-port and --log-format need --follow")
    if not follow and sentinel != NO_SENTINEL:
        return refuse("the Sentinel options need --follow")
    if follow and (url is None or at is not None or before_flush or keep_existing or replace or users):
        return refuse(
            "--follow needs --url, and takes none of --at, --before-flush, --keep-existing, --replace and --users"
        )
    if before_flush and functions is None:
        functions = False  # a flush does not delete them
    request = restore.Request(
        destination,
        restore.time_of(at),
        before_flush,
        timeline,
        restore.selection_of(database, match, with_functions=functions, with_users=users),
    )
    if url is not None and follow:
        from respkv.cli import standby

        return standby.run(
            request, tls.urls(url), metrics_bind, metrics_port, log_format, resyncs=resync, sentinel=sentinel.options()
        )
    if url is not None:
        return restore.run_to_cluster(request, tls.url(url), replaces=replace, keeps_existing=keep_existing)
    return restore.run_to_file(request, resolve_path_argument("--to", to or ""), replaces=replace)
