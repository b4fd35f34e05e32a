"""Makes the commands that messages suggest work when they are pasted into a shell.

A message writes a *suggestion* in backticks and in its shortest form, as in "run `respkv change upgrade`", or builds it
with `suggest` if it has a path. Its author, who may be another node, does not know how the reader runs respkv. The
process that shows the message does, so everything that prints or logs calls `complete`. That adds the path of the
program, the server's address, and the missing arguments. An argument that is not known stays in upper case.

A command's *name*, as in "`respkv recover` was interrupted", is not a suggestion, and is left unchanged. So is text in
quotes, where messages put users' names and keys. No password is ever added. Outside `command_line`, no text is
changed.

A new suggestion needs a step in `tests/compat/test_suggested_commands.py`, which runs each one.
"""

from __future__ import annotations

import os
import re
import shlex
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from importlib.util import find_spec
from pathlib import Path
from typing import Final

URL_VARIABLE: Final = "RESPKVCLI_URL"  # replaces the default of --url
# These have no single right set of arguments. For `recover`, a guess could lose data.
NAMES: Final = frozenset((
    "backup changes", "backup run", "cluster", "convert", "export --users", "node", "recover", "recover --save-summary",
    "server",
))  # fmt: skip
_ARGUMENTS: Final = {
    "backup list": "DEST", "compare": "SOURCE", "export": "FILE", "node address": "NODE HOST:PORT",
    "node remove": "NODE", "node replace": "OLD NEW", "server --join": "HOST:PORT", "shard move": "SHARD FROM TO",
    "shard remove": "SHARD", "shard replicas": "N", "recover --rebuild-corrupt-shards": "DIR...",
}  # fmt: skip
_CONNECTS: Final = re.compile(
    r"(backup forget|change|compare|config|export|health|import|node|shard|shell|status|top|verify)\b"
    r"(?!.* --(help|url))"
)
_SUGGESTION_OR_QUOTED: Final = re.compile(
    r"""`(respkv|pip(?= install 'respkv\[)) ((?:[^`'"]++|'[^']*'|"'")+)`"""
    r"""|(?<!\S)'[^']*+'(?!\w)|(?<![^\s(])"[^"]*+"(?!\w)"""
)
_DEFAULT_URL: Final = re.compile(r"(redis://)?127\.0\.0\.1:6379")
_PASSWORD_PARAMETER: Final = re.compile(r"(?<=[?&])(ssl_)?password=[^&]*&?")


@dataclass
class _Known:
    """What this process knows about the reader's command line. The values are quoted for a shell."""

    server_flags: str = " --url HOST:PORT"
    arguments: dict[str, str] = field(default_factory=dict)


_known: _Known | None = None


@contextmanager
def command_line() -> Iterator[None]:
    """Enables `complete` while the `respkv` command or an embedded server's process runs."""
    global _known
    outer, _known = _known, _Known()
    try:
        yield
    finally:
        _known = outer


def use_server(url: str, flags: Mapping[str, object]) -> None:
    """Directs suggestions at `url`. `flags`, by name, are the others that a connection needs; None omits one."""
    if _known is not None:
        url = _without_password(url)
        words = [] if _DEFAULT_URL.fullmatch(url) and URL_VARIABLE not in os.environ else ["--url", url]
        _known.server_flags = "".join(f" {shlex.quote(word)}" for word in (*words, *flag_words(flags)))


def use_argument(placeholder: str, value: str | Path, flags: Mapping[str, object] | None = None) -> None:
    """Sets the path or URL, and its `flags`, that replace a `placeholder` such as DEST at the end of a suggestion."""
    if _known is not None:
        word = value if isinstance(value, Path) else _without_password(value)
        _known.arguments[placeholder] = " ".join(map(_quoted, (word, *flag_words(flags or {}))))


def flag_words(flags: Mapping[str, object]) -> list[str]:
    """Returns the words `--name value` of each flag whose value is not None."""
    return [word for name, value in flags.items() if value is not None for word in (f"--{name}", str(value))]


def suggest(*words: str | Path) -> str:
    """Returns the suggestion to run respkv with these arguments. Paths become absolute, for use in any directory."""
    return f"`respkv {' '.join(map(_quoted, words))}`"


def complete(text: str) -> str:
    """Returns `text` with each suggestion completed."""
    if _known is None or "`" not in text:
        return text
    return _SUGGESTION_OR_QUOTED.sub(_completed, text)


def command(arguments: str) -> str:
    """Returns the complete command line that runs respkv with `arguments`, which are quoted already."""
    known = _known or _Known()
    if arguments in _ARGUMENTS:
        arguments += f" {_ARGUMENTS[arguments]}"
    flags = known.server_flags if _CONNECTS.match(arguments) else ""
    if arguments.startswith("shell "):  # all words after its options go to the server
        return f"{_program()} shell{flags}{arguments.removeprefix('shell')}"
    first, space, last = arguments.rpartition(" ")
    return f"{_program()} {first}{space}{known.arguments.get(last, last)}{flags}"


def _completed(match: re.Match[str]) -> str:
    if match[1] == "pip":  # the pip on the path may belong to another environment
        return f"`{shlex.quote(sys.executable)} -m pip {match[2]}`" if find_spec("pip") else match[0]
    return match[0] if match[1] is None or match[2] in NAMES else f"`{command(match[2])}`"


def _program() -> str:
    """Returns the shortest command that runs this installation from any terminal and directory."""
    import shutil  # it imports the compression libraries, and most commands suggest nothing

    scripts = (Path(sys.argv[0]).absolute(), Path(sys.executable).parent / "respkv")
    script = next((each for each in scripts if each.name == "respkv" and each.is_file()), None)
    if script is None:
        return f"{shlex.quote(sys.executable)} -m respkv"
    on_path = shutil.which("respkv")
    is_activated = "VIRTUAL_ENV" in os.environ  # then another terminal has a different path
    return "respkv" if on_path and script.samefile(on_path) and not is_activated else _quoted(script)


def _quoted(word: str | Path) -> str:
    return shlex.quote(str(word.absolute()) if isinstance(word, Path) else word)


def _without_password(url: str) -> str:
    scheme, separator, rest = url.partition("://") if "://" in url else ("", "", url)
    login, _, address = _PASSWORD_PARAMETER.sub("", rest).rstrip("?&").rpartition("@")
    user = login.partition(":")[0]
    return f"{scheme}{separator}{user}{'@' if user else ''}{address}"
