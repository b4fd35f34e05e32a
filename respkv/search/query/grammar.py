"""The grammar of queries.

An `expression` of the parse tree is a flat list of operands and operators, because precedence depends on the dialect.
A tag list is a single token, which `TAG_PARTS` splits: the LALR parser would take ten times as long for each value.
"""

from __future__ import annotations

import re
from functools import cache, lru_cache
from typing import Any, Final

from lark import Lark, Token, Tree, UnexpectedInput

from respkv import errors
from respkv.printable import printable
from respkv.reply import RespError

TOKENS_MAX: Final = 4096
_CACHED_CHARACTERS_MAX: Final = 1024

# Atomic groups stand in for the possessive repetition of a group, which Python 3.11.2 matches wrongly.
_ESCAPABLE: Final = r"[\t-\r -\/:-@\[-`{-~]"  # ASCII white space and punctuation
_LETTER: Final = rf"(?:[^\x00-\/:-@\[-^`{{-\x7f]|\\{_ESCAPABLE})"
_NAME: Final = rf"(?>{_LETTER}+)"
_NUMBER: Final = r"[+-]?(?:[0-9]++(?:\.[0-9]++)?|\.[0-9]++)(?:[eE][+-]?[0-9]++)?"
_DOUBLE_QUOTED: Final = r'"(?>(?:[^"\\]++|\\[\s\S])*)"'
_SINGLE_QUOTED: Final = _DOUBLE_QUOTED.replace('"', "'")
_QUOTED: Final = f"{_DOUBLE_QUOTED}|{_SINGLE_QUOTED}"
_WILDCARD: Final = f"w(?!''){_SINGLE_QUOTED}"
# As in Redis, punctuation without a meaning separates words like white space.
_SEPARATOR: Final = rf"(?:[\x00- !#&+,\/<>?^`\x7f]|=(?!>)|\.(?![0-9])|[$@](?!{_LETTER})|\\(?!{_ESCAPABLE}))+|[.']"

_GRAMMAR: Final = r"""
start: [expression] [nearest]
expression: _clause (OR? _clause)*
_clause: (NOT | OPTIONAL | SCOPE)* _operand attributes*
_operand: WORD | STAR | WILDCARD | fuzzy | tags | brackets | comparison | missing | "(" expression ")"

fuzzy: "%" (WORD | fuzzy) "%"
tags: SCOPE TAGS
brackets: SCOPE "[" ARGUMENT+ "]"
comparison: COMPARED ARGUMENT
missing: _ISMISSING ARGUMENT ")"
nearest: _OPEN_NEAREST ARGUMENT+ "]" [attributes]
attributes: _OPEN_ATTRIBUTES (_attribute (";" _attribute?)*)? "}"
_attribute: ATTRIBUTE ":" ARGUMENT

OR: "|"
NOT: "-"
OPTIONAL: "~"
STAR: "*"
WILDCARD.3: /<wildcard>/
WORD.2: /\*?(?:<number>(?!<letter>)|\$?<name>|<quoted>)\*?/
SCOPE: /@<name>(?:\s*+\|\s*+<name>)*\s*+:/
COMPARED: /@<name>\s*+(?:[<>]=|[<>](?!\s*+=)|[=!]=)/
TAGS: /\{(?>(?:[^"'\\}]++|\\[\s\S]|<quoted>|')*)\}<more_braces>/
ARGUMENT: /(?:\(\s*+)?(?:-\s++)?(?:<quoted>|(?:<letter>|[$@+-]|(?<!\.)\.(?!\.))+)/
ATTRIBUTE: /\$<name>/
_ISMISSING.3: /ismissing\s*+\((?=\s*+@)/i
_OPEN_NEAREST: /=>\s*+\[/
_OPEN_ATTRIBUTES: /=>\s*+\{/
SEPARATOR.-1: /<separator>/
%ignore SEPARATOR
"""

TAG_PARTS: Final = re.compile(
    rf"({_WILDCARD})|(\*?(?:{_NUMBER}(?!{_LETTER})|\$?{_NAME}|{_QUOTED})\*?)|{_SEPARATOR}|([\s\S])"
)
"""Matches the next part of a tag list. Its groups are a wildcard pattern, a word, and any other symbol."""
NAMES: Final = re.compile(_NAME)
_VALUE: Final = re.compile(r"[+-]?(?:(?:[0-9]++\.?[0-9]*+|\.[0-9]++)(?:e[+-]?[0-9]++)?|inf(?:inity)?)", re.I | re.A)
_ESCAPE: Final = re.compile(rf"\\({_ESCAPABLE})")


def parse_tree(text: str, dialect: int) -> Tree[Token]:
    """Parses a query. Raises RespError. The result may be shared, so do not modify it."""
    return (_parse_cached if len(text) <= _CACHED_CHARACTERS_MAX else _parse)(text, dialect == 1)


def parse_number(text: str) -> float | None:
    """The value of a decimal number or an infinity, or None if `text` is neither."""
    return float(text) if _VALUE.fullmatch(text) else None


def unescape(text: str) -> str:
    return "".join(_ESCAPE.split(text)) if "\\" in text else text


def syntax_error(offset: int | None, near: str, reason: str = "") -> RespError:
    return errors.generic(f"Syntax error at offset {offset} near {printable(near[:40])}{reason and ': '}{reason}")


@cache
def _parser(is_dialect_1: bool) -> Lark:
    grammar = _GRAMMAR
    quoted = _DOUBLE_QUOTED if is_dialect_1 else _QUOTED
    parts = {"letter": _LETTER, "name": _NAME, "number": _NUMBER, "quoted": quoted, "separator": _SEPARATOR}
    parts |= {"wildcard": _WILDCARD, "more_braces": r"[\s}]*+" if is_dialect_1 else ""}
    for name, pattern in parts.items():
        grammar = grammar.replace(f"<{name}>", pattern)
    # lark would replace a hexadecimal escape with its character before it compiles the pattern.
    return Lark(re.sub(r"\\x(..)", lambda match: f"\\{int(match[1], 16):03o}", grammar), parser="lalr")


def _parse(text: str, is_dialect_1: bool) -> Tree[Token]:
    parser: Any = _parser(is_dialect_1).parse_interactive(text)
    try:
        last = None
        for count, token in enumerate(parser.iter_parse()):
            if count == TOKENS_MAX:
                raise errors.generic(f"query exceeds the maximum of {TOKENS_MAX} words and operators")
            last = token
        tree: Tree[Token] = parser.feed_eof(last)
    except UnexpectedInput as error:
        offset: int | None = error.pos_in_stream
        raise syntax_error(offset, text[offset:]) from None
    return tree


_parse_cached: Final = lru_cache(256)(_parse)
