"""An ACL user: its enabled state, passwords and permissions.

A `User` is immutable once it is in use. `changed` returns a new one, so an invalid rule leaves no partial change, and
connections can be checked against both the old and the new permissions. Rules and error texts follow Redis 7.0
(`ACLSetUser`).
"""

from __future__ import annotations

import hmac
import string
from collections.abc import Iterable, Sequence
from hashlib import sha256
from typing import Final

from respkv.acl.selector import DATABASE, SYNTAX, Denial, RuleError, Selector, as_unicode
from respkv.commands.core.table import Spec

DEFAULT: Final = b"default"

NOTHING_TO_REMOVE: Final = "The password you are trying to remove from the user does not exist"
BAD_HASH: Final = "The password hash must be exactly 64 characters and contain only lowercase hexadecimal characters"
_HEX: Final = frozenset((string.digits + "abcdef").encode())
_HASH_CHARACTERS: Final = 64


class UnmatchedParenthesis(ValueError):
    """An ACL rule, `rule`, starts a selector with `(`, but no later rule ends it with `)`."""

    def __init__(self, rule: bytes) -> None:
        super().__init__(rule)
        self.rule = rule


class InvalidRule(RuleError):
    """A RuleError that also carries the invalid rule."""

    def __init__(self, rule: bytes, reason: str) -> None:
        super().__init__(reason)
        self.rule = rule


class User:
    """A user's credentials and selectors.

    Attributes:
        commands: how many its clients have sent to this node. It is the only attribute that changes during use.
        passwords: the SHA-256 hash of each password, in hexadecimal.
        open: whether any password is accepted (`nopass`).
        sanitize: the `sanitize-payload` flag, or None if unset. It has no effect: RESTORE always validates payloads.
        selectors: the root selector, which has the rules outside parentheses, followed by those given in parentheses.
    """

    __slots__ = (
        "_key_prefixes", "commands", "enabled", "everything", "name", "open", "passwords", "sanitize", "selectors",
    )  # fmt: skip

    def __init__(self, name: bytes, every_channel: bool = False) -> None:
        self.name = name
        self.commands = 0
        self.sanitize: bool | None = None
        self.everything = False
        """Whether the user is unrestricted, so that permission checks can be skipped."""
        self._key_prefixes: dict[tuple[Spec, int], tuple[bytes, ...]] = {}  # by command and database
        self._reset(every_channel)

    def _reset(self, every_channel: bool) -> None:
        self.enabled = False
        self.open = False
        self.passwords: list[bytes] = []
        self.selectors = [Selector(every_channel)]

    def changed(self, rules: Iterable[bytes], every_channel: bool = False) -> User:
        """Returns a copy with `rules` applied. Raises InvalidRule or UnmatchedParenthesis.

        With `every_channel`, new selectors allow all channels (`acl-pubsub-default`).
        """
        other = self.copy()
        for rule in merged(rules):
            try:
                other.apply(rule, every_channel)
            except RuleError as error:
                raise InvalidRule(rule, error.reason) from None
        other.refresh()
        return other

    def with_password(self, password: str) -> User:
        """Returns a copy with only this password, as CONFIG SET requirepass does. An empty one means `nopass`."""
        secret = b">" + password.encode("utf-8", "surrogateescape") if password else b"nopass"
        return self.changed([b"resetpass", secret])

    def with_permissions_of(self, other: User) -> User:
        user = self.copy()
        user.selectors = other.selectors
        user.refresh()
        return user

    def copy(self) -> User:
        other = User(self.name)
        other.enabled, other.open, other.sanitize = self.enabled, self.open, self.sanitize
        other.passwords = list(self.passwords)
        other.selectors = [selector.copy() for selector in self.selectors]
        other.refresh()
        return other

    def refresh(self) -> None:
        """Recomputes what is derived from the selectors, after they have changed."""
        self._key_prefixes.clear()
        self.everything = any(selector.allows_everything for selector in self.selectors)

    def apply(self, rule: bytes, every_channel: bool) -> None:
        """Applies one rule to a user that is not in use yet.

        Raises RuleError if the rule is invalid, and then changes nothing.
        """
        word, first = rule.lower(), rule[:1]
        if not rule:
            return
        if word in _FLAGS:
            attribute, value = _FLAGS[word]
            setattr(self, attribute, value)
            if attribute == "open":
                self.passwords.clear()
        elif first in (b">", b"#"):
            self._add_password(_hash(rule))
        elif first in (b"<", b"!"):
            if (hashed := _hash(rule)) not in self.passwords:
                raise RuleError(NOTHING_TO_REMOVE)
            self.passwords.remove(hashed)
        elif first == b"(" and rule.endswith(b")"):
            self.selectors.append(Selector.parse(rule[1:-1], every_channel))
        elif word == b"clearselectors":
            del self.selectors[1:]
        elif word == b"reset":
            self._reset(every_channel)
            self.sanitize = True
        else:
            self.selectors[0].apply(rule)

    def _add_password(self, hashed: bytes) -> None:
        if hashed not in self.passwords:
            self.passwords.append(hashed)
        self.open = False

    # -- permission checks

    def has_password(self, password: str) -> bool:
        """Whether the value `password` of `requirepass` is among the user's passwords."""
        return _hash(b">" + password.encode("utf-8", "surrogateescape")) in self.passwords

    def accepts(self, password: bytes) -> bool:
        """Whether `password` authenticates this user. Hashes are compared in constant time."""
        if not self.enabled:
            return False
        given = sha256(password).hexdigest().encode()
        found = [hmac.compare_digest(given, known) for known in self.passwords]
        return self.open or any(found)

    def check(self, spec: Spec, args: Sequence[bytes], database: int) -> Denial | None:
        """Returns why this user may not run the command while `database` is selected, or None if it is allowed.

        The rules are evaluated once per command and database, to the key prefixes that they allow. Only a command with
        other keys is checked against the rules themselves.
        """
        try:
            prefixes = self._key_prefixes[spec, database]
        except KeyError:
            # One selector must allow all keys of a command, so the prefixes of several cannot be combined.
            found = (selector.key_prefixes(spec, database) for selector in self.selectors)
            prefixes = self._key_prefixes[spec, database] = next(filter(None, found), ())
        if prefixes:
            for key in args[spec.key_slice] if spec.keys_of is None else spec.keys_of(args):
                if not key.startswith(prefixes):
                    break
            else:
                return None
        worst = Denial(DATABASE, 0)
        for selector in self.selectors:
            denial = selector.check(spec, args, database)
            if denial is None:
                return None
            worst = max(worst, denial)
        return worst

    def reads_every_key(self, spec: Spec, args: Sequence[bytes], database: int) -> bool:
        """Whether a selector allows this command and also allows reading every key."""
        return any(each.reads_every_key and each.check(spec, args, database) is None for each in self.selectors)

    def allows_prefix(self, spec: Spec, args: Sequence[bytes], prefix: bytes, writes: bool) -> bool:
        """Whether a selector allows this command in database 0, and `Selector.allows_prefix`."""
        return any(each.allows_prefix(prefix, writes) and each.check(spec, args, 0) is None for each in self.selectors)

    def allows_channel(self, channel: bytes, is_pattern: bool) -> bool:
        return any(selector.allows_channel(channel, is_pattern) for selector in self.selectors)

    # -- serialization

    @property
    def flags(self) -> list[bytes]:
        """The user's flags, in the order in which Redis lists them."""
        found = [b"on" if self.enabled else b"off"]
        if self.open:
            found.append(b"nopass")
        if self.sanitize is not None:
            found.append(b"sanitize-payload" if self.sanitize else b"skip-sanitize-payload")
        return found

    def describe(self) -> bytes:
        """Returns the rules that turn a new user into this one, as ACL LIST shows them."""
        return b"%b %b" % (self.describe_credentials(), self.describe_permissions())

    def describe_credentials(self) -> bytes:
        return b" ".join([*self.flags, *(b"#" + hashed for hashed in self.passwords)])

    def describe_permissions(self) -> bytes:
        own, *others = self.selectors
        return b" ".join([own.describe(), *(selector.describe_in_parentheses() for selector in others)])

    @property
    def effect(self) -> object:
        """A value that is equal for users with the same credentials and permissions."""
        return self.enabled, self.open, set(self.passwords), [selector.effect for selector in self.selectors]


_FLAGS: Final[dict[bytes, tuple[str, bool]]] = {
    b"on": ("enabled", True),
    b"off": ("enabled", False),
    b"nopass": ("open", True),
    b"resetpass": ("open", False),
    b"sanitize-payload": ("sanitize", True),
    b"skip-sanitize-payload": ("sanitize", False),
}


def default_user(password: str = "") -> User:
    """Returns the initial `default` user, which is unrestricted. `password` is the value of `requirepass`."""
    return User(DEFAULT).changed([b"on", b"+@all", b"~*", b"&*"]).with_password(password)


def _hash(rule: bytes) -> bytes:
    """Returns the password hash that a `>`, `<`, `#` or `!` rule refers to.

    Raises RuleError if the hash is malformed.
    """
    if rule[:1] in (b">", b"<"):
        return sha256(rule[1:]).hexdigest().encode()
    if len(rule) != 1 + _HASH_CHARACTERS or not _HEX.issuperset(rule[1:]):
        raise RuleError(BAD_HASH)
    return rule[1:]


def is_about_credentials(rule: bytes) -> bool:
    """Whether `rule` sets something that `User.describe_credentials` shows, and no permission."""
    return rule.lower() in _FLAGS or rule.startswith((b">", b"<", b"#", b"!"))


def hides_rules(word: bytes) -> bool:
    """Whether `word` is several ACL rules joined by tabs or non-ASCII whitespace, such as a no-break space.

    Only a plain space separates rules. Names and patterns may contain other whitespace, so this is true only if the
    first part is `user` or all later parts parse as rules.
    """
    if word.isascii() and b"\t" not in word:
        return False
    parts = as_unicode(word).split()
    return len(parts) > 1 and (parts[0] == "user" or all(_is_rule(part.encode()) for part in parts[1:]))


def _is_rule(word: bytes) -> bool:
    try:
        User(b"").apply(word, every_channel=False)
    except RuleError as error:
        return error.reason != SYNTAX
    return True


def merged(rules: Iterable[bytes]) -> list[bytes]:
    """Returns `rules` with each parenthesized selector joined into one rule: `(+get`, `~a)` becomes `(+get ~a)`.

    Raises UnmatchedParenthesis.
    """
    found: list[bytes] = []
    opened: list[bytes] = []
    for rule in rules:
        if rule.startswith(b"(") and not rule.endswith(b")"):
            opened = [rule]  # as in Redis, this discards a selector that is still open
        elif opened:
            opened.append(rule)
        else:
            found.append(rule)
            continue
        if len(opened) > 1 and rule.endswith(b")"):
            found.append(b" ".join(opened))
            opened = []
    if opened:
        raise UnmatchedParenthesis(opened[0])
    return found
