"""The entry point of the `respkv` command.

The exit status is 0 on success, 1 if the command ran and found a problem, and 2 for a usage or configuration error.
Such an error is printed on standard error as one line that names the option, never as a traceback. Subcommands are
imported on demand: `respkv server` normally starts without importing `respkv.cli.commands`, the full argument parser.
"""

from __future__ import annotations

import gc
import os
import sys
from collections.abc import Sequence

from respkv import suggestions
from respkv.admin.tls import move_to_environment
from respkv.cli import credentials, server
from respkv.cli.output import print_error, refuse
from respkv.config import ConfigError
from respkv.config.redis_flags import redis_flags
from respkv.system import stdio


@suggestions.command_line()
def main(argv: Sequence[str] | None = None) -> int:
    """Runs the command line (without the program's name) and returns the exit status."""
    stdio.open_missing()
    words = sys.argv[1:] if argv is None else argv
    try:
        flags = (redis_flags(words[1:]) or server.plain_flags(words[1:])) if words[:1] == ["server"] else None
        if flags is not None:
            return server.run(move_to_environment(flags))

        if words[:1] != ["server"]:  # a node masks its arguments after it has loaded its configuration
            credentials.hide_from_process_list()

        from respkv.cli import commands

        if argv is None:  # the process is ours
            gc.freeze()  # otherwise later imports and the exit scan these modules again
        status = commands.run(words)
        sys.stdout.flush()
    except ConfigError as error:
        return refuse(credentials.redacted(str(error), words))
    except KeyboardInterrupt:
        return 130
    except OSError as error:
        if not isinstance(error, BrokenPipeError):  # a broken pipe is normal, as in `respkv status | head`
            print_error(credentials.redacted(f"{error.filename or 'standard output'}: {error.strerror}", words))
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # so that the flush at exit does not fail too
        return 1
    return status
