"""Parses the one-line syntax notation of the command table into the argument tree that COMMAND DOCS returns.

The notation is the synopsis of Redis's manual, extended with argument names and types:

    text                            argument
    ------------------------------  ---------------------------------------------------------------------------
    value                           a string named `value`
    start:integer                   with a type from `TYPES`; a name such as `key` or `pattern` implies its type
    destination:key#1               a key or key pattern that belongs to key spec 1; the default for keys is 0
    NX                              a literal token named `nx`; `sorting=ALPHA` gives it another name
    EX seconds:integer              an argument preceded by a token
    (range: start end)              a block named `range`: all of these
    (unit: BYTE | BIT)              one of these, named `unit`; each alternative is one argument
    LIMIT (range: start end)        a block or oneof preceded by a token
    [value]  [unit: BYTE | BIT]     optional arguments
    key...                          once or more
    [GET pattern]...                any number of times, each with its token (`[GET pattern...]`: after one token)
    GET@6.2.0  value@-2.8.12        since 6.2.0; deprecated since 2.8.12

A keyword directly before an argument is always its token. The notation therefore cannot express a required standalone
keyword before another required argument, which no command needs.

    >>> [argument] = parse("[condition: NX | XX]@2.6.12")
    >>> argument.name, argument.type, argument.is_optional, [each.token for each in argument.arguments]
    ('condition', 'oneof', True, ['NX', 'XX'])

Syntax strings are parsed on first use by COMMAND DOCS, so they do not slow down startup.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from typing import Final

TYPES: Final = frozenset(("string", "integer", "double", "key", "pattern", "unix-time"))

_LEXEME: Final = re.compile(r"\s*(\.\.\.|@[\d.-]+|#\d+|[][()|]|[^][()|\s@#.]+)")
_CLOSES: Final = {"[": "]", "(": ")"}


@dataclass(frozen=True, slots=True)
class Argument:
    """One argument in COMMAND DOCS. `arguments` holds the parts of a block or the alternatives of a oneof."""

    name: str
    type: str
    key_spec: int | None = None
    token: str = ""
    since: str = ""
    deprecated_since: str = ""
    is_optional: bool = False
    is_multiple: bool = False
    is_multiple_token: bool = False
    arguments: tuple[Argument, ...] = ()


def parse(text: str) -> tuple[Argument, ...]:
    """Parses a syntax string into arguments. Raises ValueError, quoting `text`, if it is malformed."""
    parser = _Parser(text)
    found = parser.arguments()
    if parser.next:
        raise parser.error(f"{parser.next!r} is unmatched")
    return found


class _Parser:
    """A recursive descent parser. `next` is the lookahead lexeme, which is empty at the end."""

    def __init__(self, text: str) -> None:
        self.text = text
        self.lexemes = [match[1] for match in _LEXEME.finditer(text)]
        if "".join(self.lexemes) != "".join(text.split()):
            raise self.error("invalid characters")
        self.at = 0

    @property
    def next(self) -> str:
        return self.lexemes[self.at] if self.at < len(self.lexemes) else ""

    def take(self) -> str:
        lexeme = self.next
        self.at += 1
        return lexeme

    def error(self, what: str) -> ValueError:
        return ValueError(f"{what} in {self.text!r}")

    def arguments(self) -> tuple[Argument, ...]:
        """Parses arguments up to `|`, a closing bracket or the end."""
        found = []
        while self.next and self.next not in "|])":
            found.append(self.argument())
        return tuple(found)

    def argument(self) -> Argument:
        lexeme = self.take()
        if lexeme in _CLOSES:
            found = self.bracket(lexeme)
        elif _is_token(lexeme):
            if self.next == "(" or (self.next[:1].isalnum() and not _is_token(self.next)):
                return replace(self.argument(), token=lexeme)
            name, _, token = lexeme.partition("=") if "=" in lexeme else ("", "", lexeme)
            found = Argument(name or token.lower(), "pure-token", token=token)
        elif lexeme[:1].isalnum() and not lexeme.endswith(":"):
            found = _named(lexeme)
        else:
            raise self.error(f"{lexeme!r} is out of place")
        return self.suffixed(found)

    def bracket(self, opening: str) -> Argument:
        """Parses the contents of brackets: a named block or oneof, or a single optional argument."""
        name = self.take()[:-1] if self.next.endswith(":") else ""
        alternatives = [self.arguments()]
        while self.next == "|":
            self.take()
            alternatives.append(self.arguments())
        if self.take() != _CLOSES[opening]:
            raise self.error(f"{opening!r} is not closed")
        if name and len(alternatives) == 1:
            found = Argument(name, "block", arguments=alternatives[0])
        elif any(len(each) != 1 for each in alternatives):
            raise self.error("an alternative, or what is in brackets without a name, is not one argument")
        elif name:
            found = Argument(name, "oneof", arguments=tuple(each for (each,) in alternatives))
        elif len(alternatives) == 1 and opening == "[":
            found = alternatives[0][0]
        else:
            raise self.error("alternatives and round brackets need a name")
        return replace(found, is_optional=True) if opening == "[" else found

    def suffixed(self, argument: Argument) -> Argument:
        """Applies the suffixes that follow `argument`: `#1`, `@7.0.0` and `...`."""
        while self.next[:1] in ("#", "@", "."):
            suffix = self.take()
            if suffix[0] == "#":
                argument = replace(argument, key_spec=int(suffix[1:]))
            elif suffix[0] == "@":
                since, _, deprecated_since = suffix[1:].partition("-")
                argument = replace(argument, since=since, deprecated_since=deprecated_since)
            else:
                has_token = argument.type != "pure-token" and bool(argument.token)
                argument = replace(argument, is_multiple=True, is_multiple_token=has_token)
        return argument


def _is_token(lexeme: str) -> bool:
    """Whether `lexeme` is a literal keyword rather than the name of an argument."""
    return lexeme.isupper() or "=" in lexeme


def _named(lexeme: str) -> Argument:
    """Parses `name` or `name:type`. A suffix that is not a type is part of the name, as in `ip:port`."""
    name, _, kind = lexeme.rpartition(":")
    if not name or kind not in TYPES:
        name, kind = lexeme, lexeme if lexeme in TYPES else "string"
    return Argument(name, kind, key_spec=0 if kind == "key" else None)


def for_manual(text: str) -> str:
    """Converts a syntax string to the notation of Redis's manual."""
    return " ".join(map(_formatted, parse(text)))


def _formatted(argument: Argument, *, is_delimited: bool = False) -> str:
    """Formats one argument. `is_delimited` means that it stands between the bars of a list of alternatives."""
    if argument.type == "oneof":
        value = " | ".join(_formatted(each, is_delimited=True) for each in argument.arguments)
        if argument.token or argument.is_multiple or not (argument.is_optional or is_delimited):
            value = f"<{value}>"
    elif argument.type == "block":
        value = " ".join(map(_formatted, argument.arguments))
    else:
        value = "" if argument.type == "pure-token" else argument.name
    text = f"{argument.token} {value}".strip() or '""'  # MIGRATE has an empty token
    if argument.is_multiple and argument.type == "oneof":
        text += " ..."
    elif argument.is_multiple:
        text += f" [{text if argument.is_multiple_token else value} ...]"
    return f"[{text}]" if argument.is_optional else text
