"""The immutable set of a server's users, and its conversion to and from Redis's ACL file format.

The file has one line per user, `user <name> <rules>`. Blank lines and, as in Redis 8, lines that start with `#` are
ignored.

The *user record*, in which the cluster replicates all users, has the same format, with one exception. An earlier
version of respkv (commit `bf34db6`) rejects a record with database rules (`db=`), but ignores rules about unknown
commands. The permissions of a user with database rules are therefore encoded as a rule about an unknown command,
`+permissions:<hex>`. To that version the user has no permissions at all.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence

from respkv import errors
from respkv.acl.selector import SYNTAX, UNKNOWN, RuleError, has_space
from respkv.acl.user import DEFAULT, InvalidRule, UnmatchedParenthesis, User, merged
from respkv.config.textfile import TRAILING_COMMENT, as_unicode, invisible_character, is_comment, to_utf8

_NOTHING_CHANGED = "WARNING: ACL errors detected, no change to the previously active ACL rules was performed"
# `re` keeps memory for each repetition of a group, until an atomic group around it ends.
_ENCODED_PERMISSIONS = re.compile(rb" \+permissions:((?>(?:[0-9a-f]{2}){1,1000})+)$", re.MULTILINE)


class UsersError(ValueError):
    """An invalid ACL file. `str()` lists the errors on one line, in Redis's wording.

    `reason` is that text without Redis's closing remark that the active rules are unchanged.
    """

    def __init__(self, reason: str, remark: str = "") -> None:
        super().__init__(f"{reason} {remark}" if remark else reason)
        self.reason = reason


class Users(Mapping[bytes, User]):
    """Maps user names to users, in name order. An instance used for authentication always has the `default` user."""

    def __init__(self, users: Mapping[bytes, User]) -> None:
        self._users = dict(sorted(users.items()))

    def __getitem__(self, name: bytes) -> User:
        return self._users[name]

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._users)

    def __len__(self) -> int:
        return len(self._users)

    def with_rules(self, name: bytes, rules: Sequence[bytes], every_channel: bool) -> Users:
        """Returns the users after ACL SETUSER. Raises RespError if the name or a rule is invalid.

        With `every_channel`, a new user or selector starts out allowing all channels (`acl-pubsub-default`).
        """
        if has_space(name):
            raise errors.generic("Usernames can't contain spaces or null characters")
        user = self.get(name) or User(name, every_channel)
        try:
            return self.with_user(user.changed(rules, every_channel))
        except UnmatchedParenthesis as error:
            shown = errors.quoted(error.rule, len(error.rule))
            raise errors.generic(f"Unmatched parenthesis in acl selector starting at '{shown}'.") from None
        except InvalidRule as error:
            raise errors.acl_modifier(error.rule, error.reason) from None

    def with_user(self, user: User) -> Users:
        return Users({**self._users, user.name: user})

    def without(self, names: Sequence[bytes]) -> Users:
        """Returns the users after ACL DELUSER. Raises RespError."""
        if DEFAULT in names:
            raise errors.generic("The 'default' user cannot be removed")
        return Users({name: user for name, user in self._users.items() if name not in names})

    def lines(self) -> list[bytes]:
        """Returns one line per user, as ACL LIST shows them."""
        return [b"user %b %b" % (name, user.describe()) for name, user in self.items()]

    def without_user(self, user: User) -> Users:
        """Returns the users without `user`, which is compared by identity."""
        return Users({name: each for name, each in self._users.items() if each is not user})

    def to_text(self) -> bytes:
        return b"".join(line + b"\n" for line in self.lines())

    def to_record(self) -> bytes:
        """Returns the content of the replicated user record."""
        return b"".join(_record_line(user) + b"\n" for user in self.values())

    @classmethod
    def from_record(cls, content: bytes, default: User, known: Iterable[User] = ()) -> Users:
        """Parses the result of `to_record`, which another version may have written.

        Raises UsersError if a line is invalid.

        `default` is used if the record does not define the default user. A user in `known` whose line in the record is
        unchanged is reused instead of being parsed again.
        """
        by_line = {_record_line(user): user for user in known}
        lines = content.split(b"\n")
        unchanged = {by_line[line].name: by_line[line] for line in lines if line in by_line}
        text = b"".join(b"\n" if line in by_line else line + b"\n" for line in lines)
        text = _ENCODED_PERMISSIONS.sub(lambda found: b" " + bytes.fromhex(found[1].decode()), text)
        return cls({**cls.from_text(text, "users", default, lenient=True), **unchanged})

    @classmethod
    def from_text(
        cls, text: bytes, source: str, default: User, *, every_channel: bool = False, lenient: bool = False
    ) -> Users:
        """Parses an ACL file. `source` names it in error messages. Raises UsersError if a line is invalid.

        `default` is used if the file does not define the default user. With `every_channel`, users start out allowing
        all channels (`acl-pubsub-default`). With `lenient`, rules about unknown commands are ignored, because they
        cannot allow or deny anything on this node.
        """
        users: dict[bytes, User] = {}
        problems: list[str] = []
        text = to_utf8(text)
        for number, line in enumerate(text.split(b"\n" if b"\n" in text else b"\r"), 1):
            line = line.strip(b" \t\r\n")
            if line and not line.startswith(b"#"):
                earlier = len(problems)
                _read_line(users, problems, line.split(b" "), f"{source}:{number}", number, every_channel, lenient)
                if len(problems) > earlier and (advice := _advice(line)):
                    problems.append(f"{source}:{number}: {advice}.")
        if problems:
            raise UsersError(" ".join(problems), _NOTHING_CHANGED)
        for user in users.values():
            user.refresh()
        return cls({DEFAULT: default, **users})


def _record_line(user: User) -> bytes:
    permissions = user.describe_permissions()
    if any(selector.databases is not None for selector in user.selectors):
        permissions = b"+permissions:" + permissions.hex().encode()
    return b"user %b %b %b" % (user.name, user.describe_credentials(), permissions)


def _read_line(
    users: dict[bytes, User],
    problems: list[str],
    words: list[bytes],
    location: str,
    number: int,
    every_channel: bool,
    lenient: bool,
) -> None:
    """Parses the `words` of line `number` of an ACL file, and adds its user to `users` and its errors to `problems`."""
    ambiguous = next((word for word in words if _hides_rules(word)), None)
    if ambiguous is not None:
        shown = errors.quoted(re.sub(rb"(?s)([<>#!]).*", rb"\1...", ambiguous))  # hides passwords and hashes
        kind = "a tab" if ambiguous.isascii() else "non-ASCII whitespace"
        problems.append(f"{location}: '{shown}' contains {kind}; use plain spaces.")
        return
    if words[0] != b"user" or len(words) < 2:
        problems.append(f"{location} should start with user keyword followed by the username.")
        return
    name, rules = words[1], words[2:]
    if has_space(name):
        problems.append(f"'{location}: username '{errors.quoted(name)}' contains invalid characters.")
        return
    if name in users:
        problems.append(f"WARNING: Duplicate user '{errors.quoted(name)}' found on line {number}.")
        return
    user = users[name] = User(name, every_channel)
    try:
        rules = merged(rules)
    except UnmatchedParenthesis:
        problems.append(f"{location}: Unmatched parenthesis in selector definition.")
        return
    reported = False
    for rule in rules:
        try:
            user.apply(rule.strip(b"\t\r\n"), every_channel)
        except RuleError as error:
            if error.reason == UNKNOWN:  # such a rule contains no secret, so it can be shown
                if not lenient:
                    shown = errors.quoted(rule, len(rule))
                    problems.append(f"{location}: Error in applying operation '{shown}': {error.reason}.")
            elif not reported:
                problems.append(f"{location}: {error.reason}.")
                reported = True


def _advice(line: bytes) -> str:
    """Returns the likely cause of a line's errors if Redis's wording would hide it, or else ""."""
    if any(map(is_comment, line.split()[2:])):
        return f"{TRAILING_COMMENT}, because # starts the hash of a password"
    return invisible_character(line) or ("only spaces separate rules, and not tabs" if b"\t" in line else "")


def _hides_rules(word: bytes) -> bool:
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
