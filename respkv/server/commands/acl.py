"""The ACL command: manages users and their permissions.

Changes are cluster-wide (`respkv.server.auth.users`). The reply is sent when all reachable nodes enforce the change,
and the client's later commands wait until then. Queries (LIST, GETUSER, ...) report what this node enforces. LOAD and
SAVE use this node's `aclfile`, and LOAD applies its users to all nodes. ACL LOG is local to this node.
"""

from __future__ import annotations

import secrets
from functools import partial
from pathlib import Path

import structlog

from respkv.acl.catalog import known_specs
from respkv.acl.selector import COMMAND, DATABASE, KEY, Selector
from respkv.acl.user import DEFAULT
from respkv.acl.users import Users, UsersError
from respkv.commands.core.args import integer
from respkv.commands.core.table import CATEGORIES, command, resolve
from respkv.config.live import Live
from respkv.config.textfile import is_pipe
from respkv.fileio.disk import replace_file
from respkv.replies import errors
from respkv.replies.reply import OK, OrderedSet, Reply, RespError
from respkv.server.auth.access import Access
from respkv.server.auth.renaming import RenamedCommands, original
from respkv.server.auth.users import SharedUsers
from respkv.server.commands.containers import at_most, container, declare_help
from respkv.server.dispatch.call import LATER, Call, Later
from respkv.server.events.audit import audited
from respkv.server.events.monitor import REDACTED
from respkv.system.clock import Clock

log = structlog.get_logger()

_BITS_MAX = 4096
_DEFAULT_LOG_COUNT = 10

_acl = partial(command, kind="server", flags="noscript loading stale", group="server", since="6.0.0")
_acl_admin = partial(command, kind="server", flags="admin noscript loading stale", group="server", since="6.0.0")


container("ACL", group="server", since="6.0.0", summary="Manage users and their permissions")


@_acl("ACL|WHOAMI", arity=2, summary="Return the user of this connection")
def acl_whoami(call: Call) -> Reply:
    return call.session.user.name


@_acl(
    "ACL|CAT",
    arity=-2,
    summary="List the ACL categories, or the commands in one",
    complexity="O(1), as the set of commands is fixed",
    syntax="[categoryname]",
)
def acl_cat(call: Call) -> Reply:
    """Lists the categories, or the commands of one category that respkv implements."""
    at_most(call, 3)
    if len(call.args) == 2:
        return [category.encode() for category in CATEGORIES]
    category = call.args[2].lower().decode(errors="replace")
    if category not in CATEGORIES:
        raise errors.generic(f"Unknown category '{errors.quoted(call.args[2])}'")
    return [spec.name.encode() for spec in known_specs() if category in spec.categories]


@_acl("ACL|GENPASS", arity=-2, summary="Generate a random password", syntax="[bits:integer]")
def acl_genpass(call: Call) -> Reply:
    at_most(call, 3)
    bits = integer(call.args[2]) if len(call.args) == 3 else 256
    if not 0 < bits <= _BITS_MAX:
        raise errors.generic(
            "ACL GENPASS argument must be the number of bits for the output password, a positive "
            f"number up to {_BITS_MAX}"
        )
    digits = (bits + 3) // 4
    return secrets.token_hex((digits + 1) // 2)[:digits].encode()


# --- queries ---


@_acl_admin("ACL|USERS", arity=2, summary="List the names of the users", complexity="O(N) for N users")
def acl_users(call: Call, access: Access) -> Reply:
    return list(access.users)


@_acl_admin("ACL|LIST", arity=2, summary="Show all users as lines of an ACL file", complexity="O(N) for N users")
def acl_list(call: Call, access: Access) -> Reply:
    return list(access.users.lines())


@_acl_admin(
    "ACL|GETUSER",
    arity=3,
    summary="Show the rules of a user",
    complexity="O(N) for N rules",
    syntax="username",
    history=("6.2.0 Returns channel patterns", "7.0.0 Returns selectors, and patterns in the form of rules"),
)
def acl_getuser(call: Call, access: Access) -> Reply:
    user = access.users.get(call.args[2])
    if user is None:
        return None
    own, *others = user.selectors
    found: dict[bytes, Reply] = {b"flags": OrderedSet(user.flags), b"passwords": list(user.passwords)}
    return found | _describe_selector(own) | {b"selectors": [_describe_selector(selector) for selector in others]}


def _describe_selector(selector: Selector) -> dict[bytes, Reply]:
    found: dict[bytes, Reply] = {
        b"commands": selector.describe_commands(),
        b"keys": selector.describe_keys(),
        b"channels": selector.describe_channels(),
    }
    if selector.databases is not None:  # otherwise the reply has exactly Redis's fields
        found[b"databases"] = selector.describe_databases()
    return found


@_acl_admin(
    "ACL|DRYRUN",
    arity=-4,
    since="7.0.0",
    summary="Check whether a user may run a command",
    syntax="username command [arg...]",
)
def acl_dryrun(call: Call, access: Access, renamed: RenamedCommands) -> Reply:
    name, args = call.args[2], call.args[3:]
    user = access.users.get(name)
    if user is None:
        raise errors.generic(f"User '{errors.quoted(name, len(name))}' not found")
    try:
        spec = resolve(original(renamed, args))
    except RespError as error:
        if not errors.is_unknown_command(error):
            raise
        raise errors.generic(f"Command '{errors.quoted(args[0], len(args[0]))}' not found") from None
    denial = user.check(spec, args, call.session.database)
    if denial is None:
        return OK
    if denial.reason == COMMAND:
        return f"This user has no permissions to run the '{spec.name}' command".encode()
    if denial.reason == DATABASE:
        return b"This user has no permissions to access a database that the command uses"
    kind = b"key" if denial.reason == KEY else b"channel"
    return b"This user has no permissions to access the '%b' %b" % (args[denial.position], kind)


# --- changes ---


@_acl_admin(
    "ACL|SETUSER",
    arity=-3,
    summary="Create a user or change its rules",
    complexity="O(N) for N rules",
    syntax="username [rule...]",
    history=("6.2.0 Takes channel patterns", "7.0.0 Takes selectors, and read-only or write-only key patterns"),
)
def acl_setuser(call: Call, access: Access, shared_users: SharedUsers) -> Later:
    name, rules = call.args[2], call.args[3:]
    every_channel = access.configured.every_channel

    def transform(users: Users) -> tuple[Users, Reply]:
        return users.with_rules(name, rules, every_channel), OK

    shown = name
    if name not in access.users:
        try:
            transform(access.users)
        except RespError:  # the name of an invalid command may be a password, or a whole line with one
            shown = REDACTED
    shared_users.change(transform, audited(call.session, call.spec.name, [shown], call.later_exclusive(), rules=rules))
    return LATER


@_acl_admin(
    "ACL|DELUSER",
    arity=-3,
    summary="Delete users and close their connections",
    complexity="O(1) for each user",
    syntax="username...",
)
def acl_deluser(call: Call, shared_users: SharedUsers) -> Later:
    names = call.args[2:]

    def transform(users: Users) -> tuple[Users, Reply]:
        remaining = users.without(names)
        return (remaining, len(users) - len(remaining)) if len(remaining) < len(users) else (users, 0)

    shared_users.change(transform, audited(call.session, call.spec.name, names, call.later_exclusive()))
    return LATER


def _file(live: Live) -> Path:
    file = live.config.aclfile
    if file is None:
        raise errors.generic(
            "This Redis instance is not configured to use an ACL file. You may want to specify users via the ACL "
            "SETUSER command and then issue a CONFIG REWRITE (assuming you have a Redis configuration file set) in "
            "order to store users in the Redis configuration."
        )
    if is_pipe(file):
        raise errors.generic(
            "The ACL file is not a regular file; use ACL SETUSER, or restart the node to read it again"
        )
    return file


@_acl_admin("ACL|LOAD", arity=2, summary="Replace the users with those in the ACL file", complexity="O(N) for N users")
def acl_load(call: Call, live: Live, access: Access, shared_users: SharedUsers) -> Later:
    """Replaces all users from the ACL file. As in Redis, clients of all previous users except `default` are closed.

    A file without `default` leaves that user unchanged, because this node's `requirepass` may be outdated or missing.
    """
    try:
        loaded = access.read_file(_file(live))
    except UsersError as error:
        raise errors.generic(str(error)) from None
    answer, before = audited(call.session, call.spec.name, loaded, call.later_exclusive()), access.users

    def loaded_everywhere(reply: Reply) -> None:
        if reply is OK:
            access.disconnect_users(name for name in before if name != DEFAULT)
        answer(reply)

    shared_users.change(lambda users: (Users({DEFAULT: users[DEFAULT], **loaded}), OK), loaded_everywhere)
    return LATER


@_acl_admin(
    "ACL|SAVE",
    arity=2,
    summary="Write the users to the ACL file",
    tips="request_policy:all_nodes response_policy:all_succeeded",
    complexity="O(N) for N users",
)
def acl_save(call: Call, live: Live, access: Access, shared_users: SharedUsers) -> Later:
    file, text = _file(live), access.users.to_text()
    try:
        replace_file(file, text)
    except OSError as error:
        log.warning("acl_file_not_saved", file=str(file), error=str(error))
        raise errors.generic(
            "There was an error trying to save the ACLs. Please check the server logs for more information"
        ) from None
    answer = audited(call.session, call.spec.name, (), call.later_exclusive())
    shared_users.change(lambda users: (users, OK), answer, saved=access.note_saved(text))
    return LATER


# --- the denial log ---


@_acl_admin(
    "ACL|LOG",
    arity=-2,
    summary="Show or clear the log of recently denied requests",
    complexity="O(N) for N entries",
    syntax="[operation: count:integer | RESET]",
)
def acl_log(call: Call, access: Access, clock: Clock) -> Reply:
    at_most(call, 3)
    denials, count = access.denials, _DEFAULT_LOG_COUNT
    if len(call.args) == 3:
        if call.args[2].lower() == b"reset":
            denials.clear()
            return OK
        count = integer(call.args[2])
    return list(denials.report(count, clock.unix_s()))


declare_help(
    "ACL",
    "6.0.0",
    ("CAT [<category>]", "List the commands of <category>, or all categories."),
    ("DELUSER <username> [<username> ...]", "Delete users and close their connections."),
    ("DRYRUN <username> <command> [<arg> ...]", "Check whether the user may run the command."),
    ("GETUSER <username>", "Show the rules of the user."),
    ("GENPASS [<bits>]", "Generate a random password of 256 bits, or of <bits>."),
    ("LIST", "Show all users as lines of an ACL file."),
    ("LOAD", "Replace the users with those in the ACL file."),
    ("LOG [<count> | RESET]", "Show or clear the log of recently denied requests."),
    ("SAVE", "Write the users to the ACL file."),
    ("SETUSER <username> <attribute> [<attribute> ...]", "Create the user or change its rules."),
    ("USERS", "List the names of the users."),
    ("WHOAMI", "Return the user of this connection."),
)
