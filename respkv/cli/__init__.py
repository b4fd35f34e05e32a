"""The `respkv` command: what a person types, and what the process answers with.

Exit status: 0 done, 1 it ran and something is wrong, 2 it was asked for something it cannot do. For the last there is
one line on standard error that names the option; never a traceback. What a command needs is imported when it runs:
a server with plain flags starts without `respkv.cli.commands`, which knows all commands and their help.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence

from respkv.cli import credentials, server
from respkv.cli.words import complain, refuse
from respkv.config import ConfigError
from respkv.system import stdio


def main(argv: Sequence[str] | None = None) -> int:
    """Runs the command line (without the program's name) and returns the exit status."""
    stdio.open_missing()
    words = sys.argv[1:] if argv is None else argv
    try:
        flags = server.plain_flags(words[1:]) if words[:1] == ["server"] else None
        if flags is not None:
            return server.run(flags)

        if words[:1] != ["server"]:  # a node does it once it has read its configuration
            credentials.hide_from_process_list()

        from respkv.cli import commands

        status = commands.run(words)
        sys.stdout.flush()
    except ConfigError as error:
        return refuse(credentials.redacted(str(error), words))
    except KeyboardInterrupt:
        return 130
    except OSError as error:
        if not isinstance(error, BrokenPipeError):  # by `respkv status | head`
            complain(credentials.redacted(f"{error.filename or 'standard output'}: {error.strerror}", words))
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # what is left cannot be written at exit either
        return 1
    return status
