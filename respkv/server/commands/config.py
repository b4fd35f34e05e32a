"""CONFIG: reads this node's configuration, and changes the options that can be set at run time.

A change lasts until the node stops, unless CONFIG REWRITE saves it. Redis parameters that respkv does not implement are
shown by CONFIG GET, and accepted by CONFIG SET unless the value promises behavior that respkv lacks; see
`respkv.config.redis`. Setting `requirepass` is an ACL change: it replaces the passwords of `default` on all nodes.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import structlog

from respkv.acl.user import DEFAULT
from respkv.acl.users import Users
from respkv.commands.core.glob import matcher
from respkv.commands.core.table import command
from respkv.config import ConfigError
from respkv.config.live import Live
from respkv.config.redis import HIDDEN
from respkv.fileio.disk import replace_file
from respkv.replies import errors
from respkv.replies.reply import OK, Reply, RespError
from respkv.server.auth.access import Access
from respkv.server.auth.users import SharedUsers
from respkv.server.commands.containers import container, declare_help
from respkv.server.commands.shared_port import require_own_port
from respkv.server.dispatch.call import LATER, Call, Later
from respkv.server.events.audit import Answer, audited
from respkv.server.events.monitor import redacted
from respkv.server.metrics.sources import MetricSources

log = structlog.get_logger()

_config = partial(command, kind="server", flags="admin loading stale noscript", group="server", since="2.0.0")


container("CONFIG", group="server", since="2.0.0", summary="Read and change the configuration of this node")


@_config(
    "CONFIG|GET",
    arity=-3,
    summary="Show parameters and their values",
    complexity="O(N) for N patterns",
    syntax="(parameter: parameter)...",
    history=("7.0.0 Takes several patterns",),
)
def config_get(call: Call, live: Live, access: Access) -> Reply:
    known, own = live.parameters(), {"requirepass": access.requirepass}
    if call.session.cluster_view:
        own["cluster-enabled"] = "yes"
    spellings: dict[str, bytes] = {}
    for pattern in dict.fromkeys(call.args[2:]):
        if (name := _text(pattern.lower())) in known:  # an exact name is returned as the client spelled it
            spellings.setdefault(name, pattern)
        else:
            for matched in filter(matcher(pattern, ignore_case=True), map(str.encode, known)):
                if (name := matched.decode()) not in HIDDEN:
                    spellings.setdefault(name, matched)
    return {spelling: _bytes(own.get(name, known[name].value)) for name, spelling in spellings.items()}


@_config(
    "CONFIG|SET",
    arity=-4,
    summary="Change parameters while the node runs",
    complexity="O(N) for N parameters",
    tips="request_policy:all_nodes response_policy:all_succeeded",
    syntax="(parameter_value: parameter value)...",
    history=("7.0.0 Takes several parameters",),
)
def config_set(call: Call, live: Live, access: Access, shared_users: SharedUsers) -> Reply | Later:
    require_own_port(call.session, live.config, "CONFIG SET")
    args = call.args
    if len(args) % 2:
        raise errors.syntax()
    known = live.parameters()
    pairs: dict[str, str] = {}
    for option, value in zip(args[2::2], args[3::2], strict=True):
        name = _text(option).lower()
        if name not in known:
            shown = errors.quoted(option)
            raise errors.generic(f"Unknown option or number of arguments for CONFIG SET - '{shown}'")
        if name in pairs:
            raise _failed(option, "duplicate parameter")
        if not known[name].accepts(_text(value)):
            raise _failed(option, "can't set immutable config")
        pairs[name] = _text(value)
    if error := _error_of(live.checked if "requirepass" in pairs else live.set, pairs):
        raise error
    if (password := pairs.get("requirepass")) is None:
        _audited(call)(OK)
        return OK

    def transform(users: Users) -> tuple[Users, Reply]:
        # A tool that writes back the empty value that CONFIG GET has shown must not open the cluster.
        if not password and not access.requirepass and not users[DEFAULT].open:
            raise _failed(b"requirepass", "it is empty already; to open the cluster, run ACL SETUSER default nopass")
        return users.with_user(users[DEFAULT].with_password(password)), OK

    # The password is stored first, because other options may be unsafe without it, as `protected-mode no` is.
    answer = _audited(call, call.later_exclusive())
    shared_users.change(transform, lambda reply: answer((_error_of(live.set, pairs) or OK) if reply is OK else reply))
    return LATER


def _error_of(action: Callable[[dict[str, str]], object], pairs: dict[str, str]) -> RespError | None:
    try:
        action(pairs)
    except ConfigError as error:
        return _failed(error.option.encode(), error.reason)
    return None


def _audited(call: Call, answer: Answer = lambda _reply: None) -> Answer:
    return audited(call.session, call.spec.name, redacted([b"config", *call.args[1:]])[2:], answer)


def _failed(option: bytes, reason: str) -> RespError:
    return errors.generic(f"CONFIG SET failed (possibly related to argument '{errors.quoted(option)}') - {reason}")


def _text(value: bytes) -> str:
    """Decodes an argument. Invalid UTF-8 is kept as surrogate escapes, because a password may be any bytes."""
    return value.decode(errors="surrogateescape")


def _bytes(value: str) -> bytes:
    return value.encode(errors="surrogateescape")


@_config(
    "CONFIG|RESETSTAT",
    arity=2,
    summary="Reset the statistics reported by INFO",
    tips="request_policy:all_nodes response_policy:all_succeeded",
)
def config_resetstat(call: Call, sources: MetricSources) -> Reply:
    sources.reset_stats()
    return OK


@_config(
    "CONFIG|REWRITE",
    arity=2,
    since="2.8.0",
    summary="Write the changes made by CONFIG SET to the configuration file",
    tips="request_policy:all_nodes response_policy:all_succeeded",
)
def config_rewrite(call: Call, live: Live, access: Access, shared_users: SharedUsers) -> Reply | Later:
    """Writes the changes made by CONFIG SET to the configuration file, preserving its other content."""
    from respkv.config.rewrite import rewritten

    try:
        replace_file(*rewritten(live.config, live.changed))
    except ConfigError as error:
        raise errors.generic(error.reason) from None
    except OSError as error:
        log.warning("config_not_rewritten", file=str(live.config.file), error=str(error))
        raise errors.generic(f"Rewriting config file: {error.strerror or error}") from None
    log.info("config_rewritten", file=str(live.config.file))
    _audited(call)(OK)
    if "requirepass" not in live.changed:
        return OK
    access.note_rewritten()
    shared_users.answer_after_digests(call.later_exclusive())
    return LATER


declare_help(
    "CONFIG",
    "5.0.0",
    ("GET <pattern>", "Show the parameters whose names match <pattern>."),
    ("SET <directive> <value>", "Change a parameter while the node runs."),
    ("RESETSTAT", "Reset the statistics reported by INFO."),
    ("REWRITE", "Write the changes made by SET to the configuration file."),
)
