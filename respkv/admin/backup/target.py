"""Checks that a running cluster can take a restore, before anything is written."""

from __future__ import annotations

from collections.abc import Callable, Collection, Container
from typing import Final

from respkv.admin.backup.restoring import Contents, RestoreScope
from respkv.admin.backup.unfinished import KEY as RECORDS_KEY
from respkv.admin.client import Address, ClientError, parse_info
from respkv.admin.overview import gather
from respkv.admin.transfer.definitions import by_name, is_server_failure, read_indexes, read_libraries
from respkv.admin.transfer.pipeline import ReadingPipeline
from respkv.admin.transfer.source import is_cluster
from respkv.admin.transfer.target.copying import libraries_at
from respkv.admin.transfer.target.indexes import declarations_at
from respkv.text.printable import printable

_SCAN_COUNT: Final = 10_000
_EXISTING_REMEDY: Final = "--keep-existing adds only what the target lacks, and --replace overwrites what it has"


def check_target(
    target: Address,
    scope: RestoreScope,
    contents: Contents,
    *,
    allows_existing: bool,
    databases: Collection[int] | None = None,
    remedy: str = _EXISTING_REMEDY,
) -> None:
    """Raises ClientError if `target` cannot take `contents`, or has selected keys and `allows_existing` is not set.

    `databases` are those that the restore writes, if they are fewer than those of `scope`.
    """
    with ReadingPipeline(target) as server:
        server.checked([("DBSIZE",)])  # needs a login, and a leader for each shard
        if is_cluster(target) and len(gather(target)) > 1:
            raise _cluster_port(target)
        for database in sorted(databases or scope.databases):
            if database and not server.select(database):
                if database == scope.database or database in contents.databases:
                    raise ClientError(
                        f"the target has no database {database}; raise its `databases` option, or choose another "
                        "with --database"
                    )
            elif not allows_existing and (name := _first_key(server, scope.pattern or b"*")) is not None:
                raise ClientError(
                    f"the target is not empty: database {database} has the key '{printable(name[:60])}'; {remedy}"
                )
    if contents.libraries and not allows_existing:
        existing = by_name(libraries_at(target))
        for name, code in by_name(contents.libraries).items():
            if existing.get(name, code) != code:
                raise ClientError(
                    f"the target has another version of the function library '{printable(name)}'; {remedy}"
                )
    if contents.declarations and not allows_existing:
        declared = {command[1]: command for command in declarations_at(target)}
        for command in contents.declarations:
            if declared.get(command[1], command) != command:
                raise ClientError(
                    f"the target has another search index or alias named '{printable(command[1])}'; {remedy}"
                )


def check_standby(target: Address, scope: RestoreScope, histories: Container[str]) -> None:
    """Raises ClientError unless `target` can be a standby of the cluster that has one of the history ids."""
    check_target(target, scope, Contents(), allows_existing=True)
    if is_cluster(target):  # even with one node, because transactions span slots
        raise _cluster_port(target)
    nodes = gather(target)
    if all(node.error for node in nodes):
        raise ClientError(f"cannot tell whether {target} is the archived cluster without INFO: {nodes[0].error}")
    for node in nodes:
        if node.info.get("history_id") in histories:
            raise ClientError(f"{target} belongs to the cluster that is archived; give --url another server")


def check_empty(target: Address, scope: RestoreScope) -> None:
    """Raises ClientError if `target` has selected keys or definitions, which a standby would lose."""
    remedy = "check --url; a new standby must have none of the selected keys"
    check_target(target, scope, Contents(), allows_existing=False, remedy=remedy)
    with ReadingPipeline(target) as server:
        if scope.with_functions and _has_any(server, lambda: read_libraries(server.ask), "number_of_libraries"):
            raise ClientError(
                "the target has function libraries of its own; check --url, and delete them or add --no-functions"
            )
        if scope.with_indexes and _has_any(
            server, lambda: read_indexes(server.ask).commands, "search_number_of_indexes"
        ):
            raise ClientError("the target has search indexes of its own; check --url, and drop them")


def _has_any(server: ReadingPipeline, read: Callable[[], Collection[bytes]], info_field: str) -> bool:
    """Whether `read` finds a definition. The user of an archive follower may only be able to count them."""
    try:
        return bool(read())
    except ClientError as error:
        if is_server_failure(error):
            raise
        return parse_info(server.text("INFO", "everything")).get(info_field, "0") != "0"


def _cluster_port(target: Address) -> ClientError:
    return ClientError(f"{target} is a port for cluster clients; give --url the standalone port")


def _first_key(server: ReadingPipeline, pattern: bytes) -> bytes | None:
    batches = server.scan(["SCAN"], "MATCH", pattern, "COUNT", _SCAN_COUNT)
    return next((name for names in batches for name in names if name != RECORDS_KEY), None)
