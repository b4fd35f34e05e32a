"""The shell's interactive prompt, with history and completion."""

from __future__ import annotations

import os
import select
import sys
import termios
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import respkv.server.commands  # noqa: F401 - registers the commands
from respkv.admin.client import ClientError
from respkv.cli.output import print_error
from respkv.cli.shell import prerequisites
from respkv.cli.shell.lines import InputError, is_quit, parse_line
from respkv.cli.shell.session import Session
from respkv.commands.core.syntax import for_manual
from respkv.commands.core.table import all_specs, find
from respkv.server.events.monitor import redacted

HISTORY_VARIABLE: Final = "RESPKVCLI_HISTFILE"
HISTORY_LINES_MAX: Final = 1000
_HELP: Final = "Type a Redis command. Tab completes it, `help COMMAND` describes it, and `quit` or Ctrl-D exits."


class _LineEditor:
    """GNU readline, with a history file that only its owner can read. Without that module, lines are read plainly."""

    def __init__(self) -> None:
        default = os.path.expanduser("~/.respkv_history")  # noqa: PTH111 - `Path` raises for a user without a home
        self._file = Path(os.environ.get(HISTORY_VARIABLE) or default)
        try:
            import readline
        except ImportError:
            self._readline = None
            return
        self._readline = readline
        readline.set_auto_history(False)
        readline.set_history_length(HISTORY_LINES_MAX)
        readline.set_completer_delims(" ")
        readline.set_completer(self._complete)
        readline.parse_and_bind("bind ^I rl_complete" if "libedit" in str(readline.__doc__) else "tab: complete")
        readline.parse_and_bind("set enable-bracketed-paste off")  # so that each pasted line is one command
        with suppress(OSError):
            readline.read_history_file(self._file)

    def remember(self, line: str, words: Sequence[bytes], *, saves: bool) -> None:
        """Adds a line without a password to the history, and with `saves` to its file."""
        if self._readline is None or list(redacted(words)) != list(words):
            return
        self._readline.add_history(line)
        if saves:
            with suppress(OSError):  # the home directory may be read-only, as in a container
                os.close(os.open(self._file, os.O_CREAT | os.O_WRONLY, 0o600))
                self._readline.append_history_file(1, self._file)

    def _complete(self, start: str, number: int) -> str | None:
        assert self._readline is not None
        before = self._readline.get_line_buffer()[: self._readline.get_begidx()].lower().split()
        names = (spec.name.split("|") for top in all_specs() for spec in (top, *top.subcommands.values()))
        found = sorted({name[-1] for name in names if name[:-1] == before and name[-1].startswith(start.lower())})
        if number >= len(found):
            return None
        return (found[number] if start.islower() else found[number].upper()) + " "


def _describe(words: Sequence[bytes]) -> str:
    spec = find(words[0]) if words else None
    if spec is None:
        return _HELP
    if words[1:]:
        spec = spec.subcommands.get(words[1].lower(), spec)
    return f"{spec.name.replace('|', ' ').upper()} {for_manual(spec.syntax)}".rstrip() + f"\n{spec.summary}"


def _run(session: Session, editor: _LineEditor, line: str, words: Sequence[bytes]) -> None:
    is_valid = False  # a mistyped command may have a password anywhere
    queued = session.queued
    try:
        reply = session.run(words)
        is_valid = reply.error is None
    except KeyboardInterrupt:  # it has blocked, or printed messages
        is_valid = find(words[0]) is not None
        raise
    finally:
        editor.remember(line, words, saves=is_valid)
    if prerequisites.has_failed(words, reply, queued):
        _discard_pasted_lines()


def _discard_pasted_lines() -> None:
    """Keeps the rest of a pasted text from running without the line that has failed, such as its MULTI or SELECT."""
    if select.select([sys.stdin], [], [], 0)[0]:
        print_error("the lines after that one were not sent")
    termios.tcflush(sys.stdin, termios.TCIFLUSH)


def interact(session: Session) -> None:
    """Runs commands until `quit` or the end of the input."""
    editor = _LineEditor()
    print(_HELP)
    while True:
        database = f"[{session.database}]" if session.database else ""
        was_connected = session.is_connected
        try:
            line = input(f"{session.address}{database}{'' if session.queued is None else '(TX)'}> ")
            if not (words := parse_line(os.fsencode(line))):
                continue
            if is_quit(words):
                return
            if words[0].lower() == b"help":
                print(_describe(words[1:]))
                continue
            _run(session, editor, line, words)
        except InputError as error:
            print_error(error)
            _discard_pasted_lines()
        except ClientError as error:
            print_error(_explain(error))
            _discard_pasted_lines()
        except KeyboardInterrupt:
            print()
        except EOFError:
            print()
            return
        if was_connected and not session.is_connected:
            print_error("the connection is closed; the next command reconnects, without any MULTI or WATCH")


def _explain(error: ClientError) -> str:
    """An error with a code is the server's refusal to restore the login or the database of the last connection."""
    if not error.code:
        return str(error)
    return f"cannot reconnect: {str(error).rstrip('.')}; use AUTH, SELECT or RESET to change the login or database"
