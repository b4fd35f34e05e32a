"""How far a command may reach: into other databases, of which there are as many as `databases` says, or in the cluster
view `cluster-databases`; and with SORT, to keys that it finds in the data (BY and GET).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from respkv import errors
from respkv.acl.user import User
from respkv.commands.core.args import database, integer_else
from respkv.commands.core.table import Spec
from respkv.commands.keys.sort import reaching_option
from respkv.reply import RespError

if TYPE_CHECKING:
    from respkv.server.clients.connection import Connection
    from respkv.server.server import Server

NAMING: Final = frozenset(("move", "copy", "swapdb"))
"""Commands about data that may name other databases."""
_WITH_ONE: Final = {
    "select": "SELECT is not allowed in cluster mode",
    "move": "MOVE is not allowed in cluster mode",
    "copy": "Copying to another database is not allowed in cluster mode",
}


def database_for(connection: Connection, command: str, text: bytes) -> int:
    """The number of the database that `command` names so. Raises RespError."""
    config, cluster_view = connection.server.config.config, connection.session.cluster_view
    count = config.cluster_databases if cluster_view else config.databases
    try:
        return database(text, count)
    except RespError as refusal:
        if cluster_view and count == 1 and refusal == errors.db_out_of_range():
            raise errors.generic(_WITH_ONE[command]) from None
        raise


def check_databases(connection: Connection, spec: Spec, args: Sequence[bytes]) -> None:
    """For those that are `NAMING`: raises what forbids the client the other databases."""
    if spec.name == "move":
        if connection.session.cluster_view and connection.server.config.config.cluster_databases == 1:
            raise errors.generic(_WITH_ONE["move"])
        database_for(connection, "move", args[2])
    elif spec.name == "swapdb":
        if connection.session.cluster_view:
            raise errors.generic("SWAPDB is not allowed in cluster mode")
        integer_else(args[1], "invalid first DB index")
        integer_else(args[2], "invalid second DB index")
        for text in args[1:]:
            database_for(connection, "swapdb", text)
    else:
        words = iter(args[3:])
        for word in words:
            if word.upper() == b"DB" and (number := next(words, None)) is not None:
                database_for(connection, "copy", number)
            elif word.upper() != b"REPLACE":  # which is wrong, whatever comes behind it
                return


def denial_of_reach(
    server: Server, user: User | None, spec: Spec, args: Sequence[bytes], *, cluster_view: bool = False
) -> RespError | None:
    """Why not, if so: the keys may lie on any shard, and no rule about keys was asked about them. `user`: None may do
    everything."""
    option = reaching_option(spec.name, args)
    if option is None:
        return None
    if cluster_view or len(server.proposers) > 1:
        return errors.sort_denied(option, "in Cluster mode")
    if user is not None and not user.reads_every_key(spec, args):
        return errors.sort_denied(option, "due to insufficient ACL permissions")
    return None


def check_reach(connection: Connection, spec: Spec, args: Sequence[bytes]) -> None:
    """Raises what forbids a client this."""
    session = connection.session
    denial = denial_of_reach(connection.server, session.user, spec, args, cluster_view=session.cluster_view)
    if denial is not None:
        raise denial
