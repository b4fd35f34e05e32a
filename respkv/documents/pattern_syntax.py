"""Translates the syntax of Rust's regular expressions, which Redis uses, where the `regex` library differs from it."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import lru_cache
from typing import Final

from respkv.replies import errors
from respkv.replies.reply import RespError

_ESCAPE: Final = r"\\[xuUpPN]\{[^{}]*\}|\\b\{(?:start|end)(?:-half)?\}|\\."
_TOKEN: Final = re.compile(
    rf"{_ESCAPE}|\(\?#[^)]*\)|(?P<flags>\(\?[imsxuU-]+[:)])|(?P<count>\{{ *\d+ *(?:, *(?:\d+ *)?)?\}})|.", re.S
)
_CLASS_ITEM: Final = rf"{_ESCAPE}|\[:\^?[a-z]+:\]"
_SIMPLE_CLASS: Final = re.compile(rf"\[\^?+\]?+(?>{_CLASS_ITEM}|[^\]])*+\]?", re.S)
_CLASS_TOKEN: Final = re.compile(rf"{_CLASS_ITEM}|(?P<start>\[\^?)(?P<literal>-+|\]?)|&&|--|~~|.", re.S)
_CODE_POINT: Final = re.compile(r"\\[xuU]\{([0-9a-fA-F]+)\}")
_OPERATORS: Final = ("&&", "--", "~~")
_ASSERTIONS: Final = {
    r"\z": r"\Z",
    r"\b{start}": r"\m",
    r"\b{end}": r"\M",
    r"\b{start-half}": r"(?<!\w)",
    r"\b{end-half}": r"(?!\w)",
}
SET_FLAGS: Final = "(?V1-f)"
"""Enables the library's set operations, without the full case folding that comes with them."""


def unsupported(remedy: str) -> RespError:
    return errors.generic(f"the regular expression in the path has unsupported syntax; {remedy}")


@lru_cache(maxsize=64)
def translate(pattern: str) -> str:
    """Returns the pattern for the `regex` library. Raises RespError if it has no single meaning."""
    simple = "".join(_parts(pattern, has_sets=False))
    try:
        parts = list(_parts(pattern, has_sets=True))
    except ValueError:  # only Python has such a class, in which `[` and the operators are literal
        return simple
    tokens = (token for part in parts if part.startswith("[") for token in _CLASS_TOKEN.finditer(part, 1))
    return SET_FLAGS + "".join(parts) if any(token["start"] for token in tokens) else simple


def _parts(pattern: str, *, has_sets: bool) -> Iterator[str]:
    at = 0
    while token := _SIMPLE_CLASS.match(pattern, at) or _TOKEN.match(pattern, at):
        text, at = token[0], token.end()
        if token.re is _TOKEN:
            text = _outside_class(token)
        elif has_sets:
            text, at = _set_class(pattern, token.start())
        else:
            text = re.sub(_ESCAPE, lambda escape: _escape(escape[0]), text)
        yield text


def _outside_class(token: re.Match[str]) -> str:
    text = token[0]
    if text in (r"\<", r"\>"):  # a word boundary in Rust, and the character in Python
        raise unsupported(rf"replace {text} with {text[1]} for the character, or with \b for a word boundary")
    if token["flags"] and "u" in text.partition("-")[2]:  # the library may ignore it
        raise unsupported("remove the flag -u, and use classes such as [0-9] for ASCII")
    if token["flags"] and "U" in text:  # greed does not decide whether there is a match
        flags = text[2:-1].replace("U", "").rstrip("-")
        return f"(?{flags}{text[-1]}" if flags or text[-1] == ":" else ""
    return text.replace(" ", "") if token["count"] else _ASSERTIONS.get(text) or _escape(text)


def _escape(text: str) -> str:
    if code_point := _CODE_POINT.fullmatch(text):
        return rf"\U{min(int(code_point[1], 16), 0xFFFFFFFF):08x}"
    if text.startswith((r"\p{", r"\P{")) and "!=" in text:
        return text[:2].swapcase() + text[2:].replace("!=", "=")
    return text


def _set_class(pattern: str, start: int) -> tuple[str, int]:
    """Translates the class at `start`, and returns it with its end. Raises ValueError if it is incomplete."""
    stack: list[list[str]] = []  # for each open class, its start and then operands and operators in turn
    for token in _CLASS_TOKEN.finditer(pattern, start):
        text = token[0]
        if token["start"]:
            stack.append([token["start"], re.escape(token["literal"])])
        elif not stack:  # such as [:alpha:] outside a class
            return text, token.end()
        elif text in _OPERATORS:
            stack[-1] += [text, ""]
        elif text != "]":
            stack[-1][-1] += re.escape(text) if text in "|&~^:" else _escape(text)
        else:
            closed = _joined(*stack.pop())
            if not stack:
                return closed, token.end()
            stack[-1][-1] += closed
    raise ValueError("a class is not closed")


def _joined(start: str, body: str, *rest: str) -> str:
    """Rust applies the operators from left to right, while the library ranks them."""
    if not (body and all(rest)):
        raise ValueError("an operand is empty")
    for operator, operand in zip(rest[::2], rest[1::2], strict=True):
        body = f"[{body}]{operator}[{operand}]"
    return f"{start}{body}]"
