"""The lines of the *user record*, in which the cluster replicates all users.

The record is an ACL file. Releases up to 0.9.0 stored the permissions of a user with database rules (`db=`) as
`+permissions:<hex>`, which `decoded` expands.

They also stored rules that do not read back. `repaired` corrects them:

| what was stored                                   | repair                                    |
| ------------------------------------------------- | ----------------------------------------- |
| a selector whose rules have quotes or end in `)`  | those rules are quoted                    |
| a first argument with a space or a newline        | it ends there                             |
| other key patterns beside `~*`                    | they are dropped                          |
| a name or rule that an ACL file cannot hold       | the user or the rule is dropped           |

Patterns and first arguments only allow, so dropping one never gives a user more rights.
"""

from __future__ import annotations

import re
from collections.abc import Container
from typing import Final

from respkv.acl.catalog import catalog
from respkv.acl.selector import has_space, quoted_in_selector
from respkv.acl.user import User, hides_rules

# `re` keeps memory for each repetition of a group, until an atomic group around it ends.
_ENCODED_PERMISSIONS: Final = re.compile(rb" \+permissions:((?>(?:[0-9a-f]{2}){1,1000})+)$", re.MULTILINE)
_SELECTOR_START: Final = re.compile(rb' \((?=(?:"?[~%]\S* )*+(?:&\*|resetchannels) )')
_COMMAND_RULE: Final = re.compile(rb"[+-][^@]")
_USER_START: Final = re.compile(rb"^(?=user )", re.MULTILINE)
_AS_DESCRIBED: Final = re.compile(rb"user \S* o(?:n|ff) (?:[^(\s]\S* )*?(?:&\* |resetchannels |\+permissions:)")


def record_line(user: User) -> bytes:
    return b"user %b %b" % (user.name, user.describe())


def decoded(content: bytes) -> bytes:
    """Returns a record, or some of its lines, as a plain ACL file."""
    return _ENCODED_PERMISSIONS.sub(lambda found: b" " + bytes.fromhex(found[1].decode()), content)


def entries(content: bytes) -> list[tuple[bytes, bytes]]:
    """Returns the name of each user in a record, and its text up to the next user."""
    found: list[bytes] = []
    for entry in _USER_START.split(content)[1:]:
        if found and b"|" in found[-1] and not _AS_DESCRIBED.match(entry):  # the rest of a first argument
            found[-1] += entry
        else:
            found.append(entry)
    return [(entry.split(b" ")[1].rstrip(), entry) for entry in found]


def repaired(content: bytes, intact: Container[bytes] = ()) -> tuple[bytes, list[bytes]]:
    """Returns the record with the repairs of the table above, and the names of the users that needed one.

    The lines in `intact` are known to need none.
    """
    parts, names = _USER_START.split(content, 1)[:1], []
    for name, entry in entries(content):
        line = text = entry.removesuffix(b"\n")
        if text not in intact:
            text = decoded(text)
            line = b"" if hides_rules(name) else _repaired_line(text)
        parts.append(entry if line == text else line + b"\n")
        if line != text:
            names.append(name)
    return b"".join(parts), names


def _repaired_line(text: bytes) -> bytes:
    name, _, rest = text.removeprefix(b"user ").partition(b" ")
    root, *selectors = _SELECTOR_START.split(rest)
    if not rest or not all(selector.endswith(b")") for selector in selectors):
        return text
    words = [b"user", name, *(rule for rule in _repaired_rules(root.split(b" ")) if not hides_rules(rule))]
    for selector in selectors:
        rules = _repaired_rules(selector[:-1].split(b" "))
        words.append(b"(%b)" % b" ".join(each if each.startswith(b'"') else quoted_in_selector(each) for each in rules))
    return b" ".join(words)


def _repaired_rules(words: list[bytes]) -> list[bytes]:
    """Relies on the order of `Selector.describe`: only rules about single commands follow a first argument."""
    rules, follows_argument, has_all_keys = [], False, b"~*" in words
    for word in words:
        command, bar, _ = word.removeprefix(b'"').partition(b"|")
        if bar and command.startswith(b"+") and not catalog().is_container(command[1:].decode(errors="replace")):
            follows_argument, word = True, word.partition(b"\n")[0].rstrip(b"\t\r")
        if follows_argument:
            is_kept = bool(_COMMAND_RULE.match(command)) and not (has_space(word) or word.endswith(b"|"))
        else:
            is_kept = word == b"~*" or not (has_all_keys and word.startswith((b"~", b"%")))
        if is_kept:
            rules.append(word)
    return rules
