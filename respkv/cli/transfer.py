"""`respkv import`: loads the data of other servers.

An import copies a file, a Redis server or the masters of a Redis Cluster to a respkv cluster. From a running server it
copies a snapshot, and then `Following` replays the replication stream of each master (`Replication`).
`respkv.admin.transfer` does the work.
"""

from __future__ import annotations

import re
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO

from respkv.admin.client import Address, Client, ClientError
from respkv.admin.master import Master
from respkv.admin.overview import query_node
from respkv.admin.sentinels import LOGIN_REMEDY, NO_OPTIONS, SentinelOptions, may_be_sentinel
from respkv.admin.transfer import OnIncomplete
from respkv.admin.transfer.declarations import Command
from respkv.admin.transfer.files import FileError, OnForeignIndexes, Writer, redis_version
from respkv.admin.transfer.foreign import Conversion
from respkv.admin.transfer.inputs import open_as_rdb
from respkv.admin.transfer.live.following import Following
from respkv.admin.transfer.live.replication import Replication, ReplicationRefused
from respkv.admin.transfer.pipeline import lacks_password
from respkv.admin.transfer.scanning import failing_if_slots_move, write_snapshot
from respkv.admin.transfer.source import (
    RIGHTS,
    CannotContinue,
    cluster_masters,
    is_cluster,
)
from respkv.admin.transfer.target.connection import TargetError, nodes_of
from respkv.admin.transfer.target.copying import copy_file
from respkv.admin.transfer.target.evictions import failing_on_eviction
from respkv.admin.transfer.target.indexes import declarations_to_copy
from respkv.admin.transfer.target.standby import refuse_standby
from respkv.admin.transfer.target.tally import Tally, how_to_complete
from respkv.admin.transfer.target.unsupported import Unsupported
from respkv.admin.transfer.users import UserPlan, plan_users, refuse_changed_users, restore_users, stored_users
from respkv.cli.credentials import SOURCE_AUTH_VARIABLE
from respkv.cli.import_users import copy_users, name_omitted_users
from respkv.cli.incomplete import refuse_incomplete
from respkv.cli.live_import import ctrl_c, describe_progress, finish, follow, reporting_progress
from respkv.cli.output import failed, print_error, progress, warn
from respkv.cli.servers import address_of
from respkv.cli.urls import split_database, split_list
from respkv.config import ConfigError, parsing
from respkv.constants.tunables import DEFAULT_TUNABLES, Tunables
from respkv.fileio.disk import naming
from respkv.system import signals
from respkv.text.printable import counted


@dataclass(frozen=True)
class Import:
    """The target's nodes, the options and the progress of an import.

    `unsupported` collects the data that respkv cannot import. `replaces` overwrites existing keys, and `keeps_existing`
    leaves them. `only_database` is None if all databases are imported.
    """

    target: Sequence[Address]
    unsupported: Unsupported
    replaces: bool
    keeps_existing: bool
    only_database: int | None
    tally: Tally
    tunables: Tunables
    on_incomplete: OnIncomplete = refuse_incomplete
    advice: dict[str, str] = field(default_factory=dict)  # by option; printed with the result

    def copy(
        self,
        file: IO[bytes],
        name: object,
        following: Following | None = None,
        on_foreign_indexes: OnForeignIndexes | None = None,
        *,
        is_own: bool = False,
    ) -> None:
        """Runs `copy_file` with a progress bar. If the file is a snapshot, `following` replays the writes after it."""
        with progress(f"copying {name}") as on_progress:
            copy_file(
                file, self.target, on_progress, self.unsupported, replaces=self.replaces, tally=self.tally,
                keeps_existing=self.keeps_existing, only_database=self.only_database,
                admit=following.admit if following else None,
                on_unsupported_value=following.skip if following else lambda _key: None,
                on_foreign_indexes=on_foreign_indexes, is_own=is_own, tunables=self.tunables,
            )  # fmt: skip
        if advice := _version_advice(redis_version(file), self.target[0]):
            self.advice["redis-version"] = advice

    def report(self) -> None:
        """Prints the result of the copy."""
        print(self.tally.describe_result(), flush=True)
        for advice in filter(None, self.advice.values()):
            print_error(advice)


def register_server_commands() -> None:
    """Completes the command table, for ACL rules and replayed writes. It is slow, and RDB files need only the rest."""
    import respkv.server.commands  # noqa: F401


def is_address(source: str) -> bool:
    """Whether `source` names a server rather than a file. As with --url, `host:port` is enough."""
    return source.startswith(("redis://", "rediss://", "valkey://", "valkeys://")) or (
        re.fullmatch(r"[^/]+:[0-9]+(/[0-9]+)?(,.+)?", source) is not None and not Path(source).exists()
    )


def _split_database(url: str, argument: str) -> tuple[str, int | None]:
    """Returns the URL without its database, and that database or None for all databases."""
    with parsing(argument):
        return split_database(url)


def source_addresses(source: str) -> tuple[list[Address], int | None]:
    """Parses the URL list SOURCE into its addresses, and its database or None for all databases."""
    with parsing("SOURCE"):
        split = [split_database(url) for url in split_list(source)]
    return [address_of(url, "SOURCE") for url, _ in split], split[0][1]


def target_address(url: str, only_database: int | None) -> Address:
    """Parses --url, which may name a database only if the source names the same one."""
    url, database = _split_database(url, "--url")
    if database not in (None, only_database):
        raise ConfigError(
            "--url", f"names database {database}, but keys keep their database number; remove /{database}"
        )
    return address_of(url)


@signals.exit_on_termination()
def run_import(
    source: str,
    url: str,
    *,
    replaces: bool,
    once: bool,
    keeps_existing: bool = False,
    skips_unsupported: bool = False,
    allows_incomplete: bool = False,
    with_users: bool = False,
    sentinel: SentinelOptions = NO_OPTIONS,
    tunables: Tunables = DEFAULT_TUNABLES,
) -> int:
    if not source and sys.stdin.isatty():
        raise ConfigError("SOURCE", "is required when standard input is a terminal")
    if keeps_existing and replaces:
        raise ConfigError("--keep-existing", "cannot be combined with --replace")
    master, only_database, tally = None, None, Tally()
    if is_address(source):
        if keeps_existing and not once:
            raise ConfigError("--keep-existing", "needs --once, because following the source would change kept keys")
        addresses, only_database = source_addresses(source)
        master = Master(addresses, sentinel, print_error, tunables)
    if master is not None or with_users:
        register_server_commands()
    remedy = how_to_complete(is_live=master is not None, replaces=replaces, keeps_existing=keeps_existing)
    try:
        target = nodes_of(target_address(url, only_database))
        refuse_standby(target[0], "import")
        unsupported = Unsupported(print_error, skips=skips_unsupported)
        on_incomplete = warn if allows_incomplete else refuse_incomplete
        job = Import(target, unsupported, replaces, keeps_existing, only_database, tally, tunables, on_incomplete)
        with failing_on_eviction(target[0]), reporting_incomplete(tally, remedy):
            if master is None:
                _import_file(Path(source) if source else None, job, with_users=with_users)
            else:
                _import_server(master, job, once=once, with_users=with_users)
    except (ClientError, FileError) as error:
        return failed(error)
    return 0


@contextmanager
def reporting_incomplete(tally: Tally, remedy: str, noun: str = "import") -> Iterator[None]:
    """Says how much an import has written if it stops midway, and how to complete it."""
    try:
        yield
    except (KeyboardInterrupt, SystemExit):
        print_error(f"the {noun} was interrupted and is incomplete: {tally.describe_written()}; {remedy}")
        raise
    except Exception as error:
        if tally.is_partial:
            ending = "" if isinstance(error, CannotContinue) else f"; {remedy}"
            print_error(f"the {noun} is incomplete: {tally.describe_written()}{ending}")
        raise


def _import_file(path: Path | None, job: Import, *, with_users: bool) -> None:
    """Imports a file, or standard input if `path` is None."""
    name = path or "standard input"
    with ExitStack() as cleanup:
        with progress(f"reading {name}") as on_progress:
            file = cleanup.enter_context(
                open_as_rdb(path, on_progress, job.on_incomplete, job.unsupported, register_server_commands)
            )
        stored = stored_users(file)
        if with_users and stored is None:
            raise FileError(f"{name} has no ACL users; only `respkv export --users` includes them")
        if with_users and stored is not None and not (job.replaces or job.keeps_existing):
            refuse_changed_users(stored, job.target[0])
        job.copy(file, name)
        job.report()
    if with_users and stored is not None:
        # Users come last, because they may change the credentials of --url.
        count = restore_users(stored, job.target[0], keeps_existing=job.keeps_existing, warn=warn)
        print(f"{counted(count, 'user')} restored")
    elif stored is not None:
        print_error("the file has ACL users, which were not restored; --users restores them")


def _import_server(master: Master, job: Import, *, once: bool, with_users: bool) -> None:
    """Imports a running server, or all masters of a Redis Cluster."""
    address, target = master.locate(), job.target[0]
    check_login(master)
    with _explain_permission_errors(address):
        masters = cluster_masters(address) if is_cluster(address) else {}

    def user_plan() -> UserPlan:
        sources = list(masters.values()) or [master.address]
        return plan_users(sources, target, replaces=job.replaces, keeps_existing=job.keeps_existing)

    if with_users:
        user_plan()  # a conflict stops the import before it writes
    else:
        name_omitted_users(list(masters.values()) or [address])
    with _explain_permission_errors(address):
        master.require_current(job.on_incomplete)
        followed = _import_data(master, masters, job, once=once)
    if with_users:  # last, because the replication stream does not carry their changes
        copy_users(user_plan(), target)
    if not once:
        print(f"{followed}; clients can now switch to the new server", flush=True)


def _import_data(master: Master, masters: dict[str, Address], job: Import, *, once: bool) -> str:
    """Copies the keys and definitions, and describes the writes that it has followed."""
    sources = [Master([each], tunables=job.tunables) for each in masters.values()] or [master]
    # Keys may move between masters while their snapshots are taken. Following finds them, but overwrites keys.
    follows = not once or (len(sources) > 1 and not job.keeps_existing)
    if follows:
        with Client(master.address) as client:
            client.call("INFO", "replication")  # without this permission, fail now rather than after the copy
    try:
        first = _replicate(sources[0], job.tunables, follows=follows)
    except ReplicationRefused as refusal:
        if not once:
            reason = str(refusal).strip().replace("`", "'")  # a command in backticks would get the target's URL
            raise ClientError(
                f"{sources[0].address} refuses replication ({reason}), so its writes cannot be followed; stop all "
                "writes, and add --once to copy it with SCAN and DUMP"
            ) from None
        _import_by_scan(master, list(masters.values()), job)
        return ""
    with nullcontext() if follows else failing_if_slots_move([each.address for each in sources]):
        return _import_as_replica(first, sources[1:], masters, job, once=once, follows=follows)


def _version_advice(version: str, target: Address) -> str:
    """Advises `redis-version` if the source's `version` is a later release than respkv reports."""
    if not _release(version):
        return ""
    node = query_node(target)
    reported = node.info.get("redis_version", "")
    if not node.shards or _release(version) <= _release(reported):
        return ""
    return (
        f"the source is Redis {version}, but respkv reports {reported}: set `redis-version {version}` on all nodes"
        " before clients switch, or those that check the version may refuse newer commands"
    )


def _release(version: str) -> tuple[int, ...]:
    """The major and minor number of a Redis version; empty for any other text, or a development build's 255.255.255."""
    match = re.fullmatch(r"([0-9]{1,2})\.([0-9]{1,2})\.[0-9]{1,3}", version)
    return tuple(map(int, match.groups())) if match else ()


def _replicate(master: Master, tunables: Tunables, *, follows: bool) -> Replication:
    """Receives a snapshot, and after a failover meanwhile that of the new master."""
    with ExitStack() as abandoned:

        def attempt(address: Address) -> Replication:
            abandoned.close()
            with progress(f"waiting for {address}"):
                return abandoned.enter_context(closing(Replication(master, tunables, follows=follows)))

        replication = master.read(attempt)
        abandoned.pop_all()
    return replication


def _import_by_scan(master: Master, cluster: Sequence[Address], job: Import) -> None:
    """`cluster` has the masters of a Redis Cluster, and is empty for a single server."""
    with tempfile.TemporaryFile() as snapshot:

        def scan(address: Address) -> Address:
            addresses = cluster or [address]
            with progress(f"scanning {addresses[0]}") as on_progress, naming(tempfile.gettempdir()):
                snapshot.seek(0)
                snapshot.truncate()
                write_snapshot(addresses, snapshot, on_progress, job.on_incomplete, job.unsupported, job.only_database)
                snapshot.flush()
            return addresses[0]

        job.copy(snapshot, master.read(scan))
        job.report()


def _import_as_replica(
    first: Replication, others: Sequence[Master], masters: dict[str, Address], job: Import, *, once: bool, follows: bool
) -> str:
    """Copies the snapshots of `first` and the `others`, replays their replication streams, and describes that.

    `masters` has the addresses of a Redis Cluster's masters by node ID, and is empty for a single server. With `once`,
    the import ends without waiting for Ctrl-C. Without `follows`, the streams are not replayed at all.
    """
    with ExitStack() as cleanup:
        following = Following(
            job.target, master_count=1 + len(others), only_database=job.only_database, tunables=job.tunables, warn=warn,
            skips_unsupported=job.unsupported.skips, replaces=job.replaces,
        )  # fmt: skip
        cleanup.enter_context(following)
        replications: list[Replication] = []
        for each in (first.master, *others):
            replication = _replicate(each, job.tunables, follows=follows) if replications else first
            replications.append(replication)
            cleanup.callback(replication.close)
            following.add_master(replication)
            _copy_snapshot(replication, job, following if follows else None)
        with reporting_progress(following, job.tally):
            if once:
                if follows:
                    finish(following, replications, masters)
                job.report()
                return ""
            with ctrl_c() as stop_requested:
                job.report()
                print("following new writes; stop writing to the old server, then press Ctrl-C", flush=True)
                follow(following, replications, masters, stop_requested)
                finish(following, replications, masters)
        return describe_progress(following)


def _copy_snapshot(replication: Replication, job: Import, following: Following | None) -> None:
    """Copies a master's snapshot. If its search indexes have an unknown format, asks the master for them."""
    asked: list[Command] = []

    def on_foreign_indexes(conversion: Conversion | None) -> None:
        if conversion is None:
            asked[:] = declarations_to_copy(replication.address, job.unsupported, job.on_incomplete)
        else:
            job.unsupported.add_foreign_indexes(conversion)

    with replication.snapshot:
        job.copy(replication.snapshot, replication.address, following, on_foreign_indexes)
    if not asked:
        return
    with tempfile.TemporaryFile() as file:
        writer = Writer(file)
        writer.add_declarations(asked)
        writer.close()
        file.flush()
        job.copy(file, "the search indexes", following)


@contextmanager
def _explain_permission_errors(source: Address) -> Iterator[None]:
    try:
        yield
    except ClientError as error:
        if error.code != "NOPERM" or isinstance(error, TargetError):
            raise
        raise ClientError(f"{error}; the user at {source} needs the ACL rules {RIGHTS}") from None


def check_login(master: Master) -> None:
    """Raises ClientError, saying how to give a password, if the located `master` needs one. NOPERM is ignored."""
    source = master.address
    try:
        if lacks_password(source):
            raise ClientError(f"the source {source} requires a password: set {SOURCE_AUTH_VARIABLE}")
    except ClientError as error:
        if error.code != "WRONGPASS":
            raise
        remedy = f"check the password in its URL or in {SOURCE_AUTH_VARIABLE}"
        if not master.can_move and may_be_sentinel(source):
            remedy += f"; {LOGIN_REMEDY}"
        raise ClientError(f"the source {source} refuses the login ({error}); {remedy}", error.code) from None
