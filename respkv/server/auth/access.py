"""Authentication and ACL enforcement on this node."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

from respkv.acl.denials import AUTH, CERTIFICATE, Denials, Entry
from respkv.acl.selector import CHANNEL, COMMAND, DATABASE, KEY, Denial
from respkv.acl.user import DEFAULT, User
from respkv.commands.core.table import Spec
from respkv.config import Config
from respkv.config.live import Live
from respkv.replies import errors
from respkv.replies.reply import RespError
from respkv.server.auth.certificates import names_in_certificate
from respkv.server.auth.in_force import UsersInForce, is_local
from respkv.server.auth.passwords import RecentPasswords
from respkv.server.clients.connection import Connection
from respkv.system.clock import Clock

TOPLEVEL: Final = b"toplevel"
MULTI: Final = b"multi"
LUA: Final = b"lua"

Subscriptions = Iterable[tuple[bytes, bool]]  # (channel or pattern, whether it is a pattern)


class Access(UsersInForce):
    """The ACL users of this node, and the log of denied requests.

    Args:
        config: the live configuration; changes to `acl-pubsub-default` and `acllog-max-len` take effect immediately.
        clients: the connections, by id.
        subscriptions_of: returns the subscriptions of a client.
        line_of: returns the CLIENT LIST line of a client that is executing the given command.

    Raises UsersError if the configured users are invalid.
    """

    def __init__(
        self,
        config: Live,
        clients: Mapping[int, Connection],
        clock: Clock,
        *,
        subscriptions_of: Callable[[Connection], Subscriptions],
        line_of: Callable[[Connection, str], bytes],
    ) -> None:
        super().__init__(config)
        self.denials = Denials()
        self.passwords = RecentPasswords(clock)
        self._subscriptions_of = subscriptions_of
        self._line_of = line_of
        self._clients = clients
        self._clock = clock
        self._early: set[int] = set()  # the TLS clients that have connected before the users were known

    @classmethod
    def without_clients(cls, config: Config, clock: Clock) -> Access:
        """Returns the users that `config` describes, for use outside a running node."""
        return cls(Live(config), {}, clock, subscriptions_of=lambda _: (), line_of=lambda _connection, _command: b"")

    def _on_users_changed(self) -> None:
        """Applies the users in force to open connections."""
        users = self.users
        for connection in list(self._clients.values()):
            session = connection.session
            user = users.get(session.user.name)
            if user is None or self.is_unreadable:
                connection.revoke()
                continue
            if user is not session.user:
                old, session.user = session.user, user
                if self._has_denied_subscription(connection, old, user):
                    connection.revoke()
                elif connection.blocked is not None:
                    connection.blocked.check_permissions()
            connection.permissions_changed()
        early, self._early = self._early, set()
        for client in sorted(early & self._clients.keys()):
            self.log_in_by_certificate(self._clients[client])

    def _has_denied_subscription(self, connection: Connection, old: User, new: User) -> bool:
        """Returns whether the connection has a subscription that its user is now denied.

        As in Redis, subscriptions are not checked if the user keeps all previous channel rules.
        """
        if any(selector.every_channel for selector in new.selectors):
            return False
        kept = {channel for selector in new.selectors for channel in selector.channels}
        had = {channel for selector in old.selectors for channel in selector.channels}
        if had <= kept and not any(selector.every_channel for selector in old.selectors):
            return False
        return not all(new.allows_channel(*subscription) for subscription in self._subscriptions_of(connection))

    def disconnect_users(self, names: Iterable[bytes]) -> None:
        """Closes the connections of these users."""
        user_names = frozenset(names)
        for connection in list(self._clients.values()):
            if connection.session.user.name in user_names:
                connection.revoke()

    # -- connections

    def initial_user(self) -> User:
        """Returns the user that a new connection starts as."""
        return self.users[DEFAULT]

    @property
    def open(self) -> bool:
        """Whether clients may run commands without authenticating."""
        default = self.users[DEFAULT]
        return self.known and default.enabled and default.open

    @property
    def without_password(self) -> bool:
        """Whether `default` has no password, in which case `protected-mode` rejects remote clients."""
        return self.users[DEFAULT].open

    @property
    def is_protected(self) -> bool:
        """Whether `protected-mode` restricts the node to local clients because `default` has no password."""
        return self._live.config.protected_mode and self.without_password

    def warning(self) -> str | None:
        """Returns a warning for the operator if the node listens on a non-loopback address without a password."""
        config = self._live.config
        if not self.open or is_local(config):
            return None
        if config.protected_mode:
            return "without a password only local clients are served: set requirepass, or protected-mode no"
        return "there is no password: anyone who can reach this node's ports has full access; set requirepass"

    def no_auth(self, *, hello: bool = False) -> RespError:
        """Returns the error for a client that has not authenticated."""
        if self.is_unreadable:
            return errors.users_unreadable()
        if not self.known:
            return errors.users_unknown()
        return errors.hello_no_auth() if hello else errors.no_auth()

    def log_in(self, connection: Connection, name: bytes, password: bytes, command: bytes) -> None:
        """Authenticates the connection as user `name`, for `command` (AUTH or HELLO).

        Raises RespError: WRONGPASS, LOADING until the users are known, or DENIED while they are unreadable.
        """
        if self.is_unreadable or not self.known:
            raise self.no_auth()
        user = self.users.get(name)
        if user is None or not user.accepts(password):
            self._log_denial(connection, Denial(AUTH, 0), TOPLEVEL, command.decode().lower(), command, name)
            raise errors.wrong_pass()
        connection.authenticated(user)
        self.passwords.keep(connection.session, password)

    def log_in_by_certificate(self, connection: Connection) -> None:
        """Authenticates a new TLS connection as the first enabled user that its certificate names.

        As in Redis, it otherwise stays `default`, and the failure appears only in the ACL log.
        """
        field, transport = self._live.config.tls_auth_clients_user, connection.transport
        if field == "off" or transport is None or connection.session.id not in self._clients:
            return
        if not self.known:
            self._early.add(connection.session.id)
            return
        names = names_in_certificate(transport, field)
        for user in map(self.users.get, names):
            if user is not None and user.enabled:
                connection.authenticated(user)
                return
        if names:
            self._log_denial(connection, Denial(CERTIFICATE, 0), TOPLEVEL, "NULL", b"", names[-1])

    def forget_certificate(self, connection: Connection) -> None:
        """Cancels a login by certificate that waits for the users, after RESET."""
        self._early.discard(connection.session.id)

    def check(self, connection: Connection, spec: Spec, args: Sequence[bytes], context: bytes = TOPLEVEL) -> None:
        """Logs a denial and raises RespError (NOPERM) unless the connection's user may run this command.

        `spec` is the command's entry in the command table. `context` is shown in ACL LOG, and is `MULTI` for a command
        that is being queued in a transaction. The arity of `args` must already be checked.
        """
        session = connection.session
        user, transaction = session.user, session.transaction
        denial = user.check(spec, args, session.database if transaction is None else transaction.database)
        if denial is not None:
            self._log_denial(connection, denial, context, spec.name, _denied_object(denial, spec, args), user.name)
            raise _denial_error(denial, spec)

    def check_queued(self, connection: Connection, spec: Spec, args: Sequence[bytes], database: int) -> None:
        """Checks a queued command again at EXEC, because permissions may have changed. Logs and raises a denial."""
        user = connection.session.user
        denial = None if user.everything else user.check(spec, args, database)
        if denial is not None:
            self._log_denial(connection, denial, MULTI, spec.name, _denied_object(denial, spec, args), user.name)
            raise errors.permission_revoked(_REASONS[denial.reason])

    def denial_in_script(self, name: bytes, spec: Spec, args: Sequence[bytes], database: int) -> RespError | None:
        """Logs a denial and returns its error if a script of user `name` may not run this command."""
        user = self.users.get(name)
        denial = Denial(COMMAND, 0) if user is None else user.check(spec, args, database)
        if denial is None:
            return None
        what = _denied_object(denial, spec, args)
        entry = Entry(denial.reason, LUA, what, name, b"", self._clock.unix_s())
        self.denials.add(entry, self._live.config.acllog_max_len)
        return errors.generic(f"The user executing the script {_SCRIPT_REASONS[denial.reason]}")

    def prefix_denial(
        self, name: bytes, spec: Spec, args: Sequence[bytes], prefixes: Sequence[bytes], writes: bool
    ) -> RespError | None:
        """Logs a denial and returns its error if user `name` may not access all keys of a search index."""
        user = self.users.get(name)
        for prefix in prefixes:
            if user is None or not user.allows_prefix(spec, args, prefix, writes):
                entry = Entry(KEY, TOPLEVEL, prefix + b"*", name, b"", self._clock.unix_s())
                self.denials.add(entry, self._live.config.acllog_max_len)
                return RespError(_MAY_NOT_CHANGE_INDEX if writes else _MAY_NOT_QUERY_INDEX)
        return None

    def _log_denial(
        self, connection: Connection, denial: Denial, context: bytes, command: str, object: bytes, user: bytes
    ) -> None:
        entry = Entry(denial.reason, context, object, user, self._line_of(connection, command), self._clock.unix_s())
        self.denials.add(entry, self._live.config.acllog_max_len)


# These do not name the prefix, because the user may not be allowed to read the definition.
_MAY_NOT_QUERY_INDEX: Final = (
    "NOPERM User does not have the required permissions to query the index: "
    "read access to all keys of its prefixes, or to all keys if it has none"
)
_MAY_NOT_CHANGE_INDEX: Final = (
    "NOPERM User does not have the required permissions to create or change the index: "
    "read and write access to all keys of its prefixes, or to all keys if it has none"
)

_REASONS: Final = {
    DATABASE: "no permission to access the database",
    COMMAND: "no permission to execute the command or subcommand",
    KEY: "no permission to touch the specified keys",
    CHANNEL: "no permission to access one of the channels used as arguments",
}

_SCRIPT_REASONS: Final = {
    DATABASE: "can't access the database",
    COMMAND: "can't run this command or subcommand",
    KEY: "can't access at least one of the keys mentioned in the command arguments",
    CHANNEL: "can't publish to the channel mentioned in the command",
}


def _denial_error(denial: Denial, spec: Spec) -> RespError:
    if denial.reason == COMMAND:
        return errors.no_permission(spec.name)
    if denial.reason == DATABASE:
        return errors.no_permission_database()
    return errors.no_permission_key() if denial.reason == KEY else errors.no_permission_channel()


def _denied_object(denial: Denial, spec: Spec, args: Sequence[bytes]) -> bytes:
    return args[denial.position] if denial.position else spec.name.encode()
