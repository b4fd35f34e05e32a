"""Saves ACL users in an export and restores them, and copies those of a running source.

The users are the lines of ACL LIST, which hold password hashes but no passwords. They are stored in an auxiliary field
of the RDB file, which Redis and Valkey ignore.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from mmap import ACCESS_READ, mmap
from typing import IO, Final, NamedTuple

from respkv.acl.user import DEFAULT, InvalidRule, UnmatchedParenthesis, User, default_user, is_about_credentials
from respkv.admin.client import Address, ClientError, ignoring_refusal
from respkv.admin.transfer.files import aux_field
from respkv.admin.transfer.pipeline import ReadingPipeline, lacks_password
from respkv.text.printable import printable

AUX_FIELD: Final = b"respkv-acl"
_RESET: Final = (b"resetpass", b"resetkeys", b"resetchannels", b"clearselectors", b"-@all")
"""The ACL rules that clear a user before it is restored. Unlike `reset`, they do not add `sanitize-payload`."""


def fetch_users(address: Address) -> bytes:
    """Returns the server's users in the format of an ACL file. Raises ClientError."""
    with ReadingPipeline(address) as server:
        lines = server.call("ACL", "LIST")
    for line in lines:
        if b"\n" in line:  # the rest would be restored as another user
            name = line.split(b" ")[1].decode(errors="replace")
            raise ClientError(f"a rule of user {name!r} contains a newline; remove that rule, or omit --users")
    return b"".join(line + b"\n" for line in lines)


def stored_users(file: IO[bytes]) -> bytes | None:
    """Returns the ACL users stored in an RDB file, in the format of an ACL file, or None if it has none."""
    with mmap(file.fileno(), 0, access=ACCESS_READ) as data:
        return aux_field(data, AUX_FIELD)


def restore_users(
    text: bytes, address: Address, *, keeps_existing: bool = False, warn: Callable[[str], None] = lambda _text: None
) -> int:
    """Creates or replaces each user of the ACL file `text` at `address`, and returns their number. Raises ClientError.

    Other users stay unchanged, and with `keeps_existing` all existing users do. The user `default` always exists:
    it is restored if that protects an open server. If it would open a protected one, only its permissions are restored.
    `warn` receives the names of the existing users that change.
    """
    users, is_target_open = _rules_by_name(text), _is_open(address)
    if keeps_existing:
        with ReadingPipeline(address) as server:
            for name in server.call("ACL", "USERS"):
                if name != DEFAULT or not (is_target_open and _has_protected_default(users)):
                    users.pop(name, None)
    with ignoring_refusal():
        if changed := _differing(users, _rules_by_name(fetch_users(address))):
            warn(f"replacing the existing users {listed(changed)}")
    _set_users(_restoring_rules(users, is_target_open=is_target_open), address)
    return len(users)


def refuse_changed_users(text: bytes, address: Address) -> None:
    """Raises ClientError if `restore_users` would change an existing user, other than the initial `default`."""
    existing = _users_at(address)
    users = _restoring_rules(_rules_by_name(text), is_target_open=_is_open(address))
    if _effect(DEFAULT, existing.get(DEFAULT, ())) == default_user().effect:
        users.pop(DEFAULT, None)
    after = {name: [*existing[name], b"alldbs", *rules] for name, rules in users.items() if name in existing}
    if names := _differing(after, existing):
        raise ClientError(
            f"the target has the users {listed(names)} with other passwords or rules; --replace overwrites them, and "
            "--keep-existing keeps them",
            "ERR",
        )


def _is_open(address: Address) -> bool:
    return not lacks_password(replace(address, user="", password=""))


def _has_protected_default(users: Mapping[bytes, list[bytes]]) -> bool:
    return not {b"on", b"nopass"} <= set(users.get(DEFAULT, ()))


def _restoring_rules(users: Mapping[bytes, list[bytes]], *, is_target_open: bool) -> dict[bytes, list[bytes]]:
    """Returns the arguments of ACL SETUSER for each of the `users`."""
    found = {name: [*_RESET, *rules] for name, rules in users.items()}
    if not (is_target_open or _has_protected_default(users)):
        found[DEFAULT] = [rule for rule in found[DEFAULT] if rule not in (b"resetpass", b"on", b"nopass")]
    return found


class UserPlan(NamedTuple):
    """What an import does with the users of a running source.

    Attributes:
        copied: the rules of the users to create or replace, by name.
        replaced, kept: the names of the target's users that differ from those of the source.
    """

    copied: dict[bytes, list[bytes]]
    replaced: list[bytes]
    kept: list[bytes]

    def apply(self, target: Address) -> None:
        _set_users({name: [*_RESET, *rules] for name, rules in self.copied.items()}, target)


def plan_users(sources: Sequence[Address], target: Address, *, replaces: bool, keeps_existing: bool) -> UserPlan:
    """Decides which users to copy from one server, or from all masters of a Redis Cluster. Raises ClientError.

    `default` and the user of `target` are always kept, so that those who administer the target can still log in.
    """
    users: dict[bytes, list[bytes]] = {}
    for source in sources:
        found = _users_at(source)
        if names := _differing(found, users):
            raise ClientError(f"the source's masters have different rules for the users {listed(names)}", "ERR")
        users |= found
    for name, rules in users.items():
        try:
            User(name).changed(rules)
        except (InvalidRule, UnmatchedParenthesis) as error:
            rule = "a password rule" if is_about_credentials(error.rule) else f"the rule {listed([error.rule])}"
            raise ClientError(f"respkv does not accept {rule} of the user {listed([name])}; change it", "ERR") from None
    existing = _users_at(target)
    differing = _differing(users, existing)
    protected = DEFAULT, _own_name(target)
    kept = [name for name in differing if keeps_existing or name in protected]
    replaced = [name for name in differing if name not in kept]
    if replaced and not replaces:
        raise ClientError(
            f"the target has the users {listed(replaced)} with other passwords or rules; delete them, or overwrite "
            "them with --replace",
            "ERR",
        )
    return UserPlan({name: users[name] for name in users if name not in existing or name in replaced}, replaced, kept)


def other_users(address: Address) -> list[bytes]:
    """Returns the names of the server's users, other than `default`. Raises ClientError."""
    with ReadingPipeline(address) as server:
        return [name for name in server.call("ACL", "USERS") if name != DEFAULT]


def listed(names: Iterable[bytes]) -> str:
    return ", ".join(f"'{printable(name)}'" for name in sorted(names))


def _users_at(address: Address) -> dict[bytes, list[bytes]]:
    try:
        users = _rules_by_name(fetch_users(address))
    except ClientError as error:
        remedy = "grant +acl|list, or omit --users" if error.code == "NOPERM" else "omit --users"
        if error.code not in ("ERR", "NOPERM"):
            raise
        raise ClientError(f"{address} does not list its users ({error}); {remedy}", "ERR") from None
    for rules in users.values():
        if not any(rule == b"resetchannels" or rule.startswith(b"&") for rule in rules):
            rules.append(b"&*")  # Redis 6.0 has no channel rules
    return users


def _rules_by_name(text: bytes) -> dict[bytes, list[bytes]]:
    return {name: rules for _, name, *rules in (line.split(b" ") for line in text.split(b"\n") if line)}


def _effect(name: bytes, rules: Sequence[bytes]) -> object:
    """Returns a value that is equal for equivalent rules, or None if they are invalid."""
    try:
        return User(name).changed(rules).effect
    except (InvalidRule, UnmatchedParenthesis):
        return None


def _differing(users: Mapping[bytes, list[bytes]], others: Mapping[bytes, list[bytes]]) -> list[bytes]:
    return [name for name in users if name in others and _effect(name, users[name]) != _effect(name, others[name])]


def _own_name(address: Address) -> bytes:
    """Returns the user that `address` logs in as, which a client certificate may decide."""
    with ReadingPipeline(address) as server:
        reply = server.ask([("ACL", "WHOAMI")])[0]
    return reply if isinstance(reply, bytes) else address.user.encode() or DEFAULT


def _set_users(users: Mapping[bytes, list[bytes]], address: Address) -> None:
    own_name = _own_name(address)
    with ReadingPipeline(address) as server:
        for name in sorted(users, key=own_name.__eq__):  # the connection's own user may lose the permission
            try:
                server.call("ACL", "SETUSER", name, *_database_reset(server, name), *users[name])
            except ClientError as error:
                problem = f"the keys were copied, but user {name.decode(errors='replace')!r} was not restored: {error}"
                raise ClientError(problem, error.code) from None


def _database_reset(server: ReadingPipeline, name: bytes) -> tuple[bytes, ...]:
    """Returns the rule `alldbs` if the user has database rules. Redis does not know that rule."""
    with ignoring_refusal():
        if b"databases" in (server.call("ACL", "GETUSER", name) or ()):
            return (b"alldbs",)
    return ()
