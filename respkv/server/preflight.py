"""Validates the parts of a configuration that need the command table or the file system, before a node starts.

Addresses and ports are validated when the listeners bind them.
"""

from __future__ import annotations

import errno
import os
from pathlib import Path

import respkv.server.commands  # noqa: F401 - fills the command table
from respkv.acl.users import UsersError
from respkv.config import Config, ConfigError
from respkv.config.advice import secret_mistakes, secret_warnings
from respkv.fileio.disk import make_directory
from respkv.net import tls
from respkv.server.auth.access import Access
from respkv.server.auth.renaming import renamed
from respkv.server.limits import fd_budget
from respkv.system import threads
from respkv.system.clock import SYSTEM_CLOCK


def check(config: Config) -> None:
    """Validates the configuration. Changes no files. Raises ConfigError."""
    renamed(config.rename_command)
    check_users(config)
    tls.load(config)
    if config.unixsocket is not None and not config.unixsocket.parent.is_dir():
        raise ConfigError("unixsocket", f"{config.unixsocket}: no such directory")
    _check_directory(config)
    fd_budget.check(config)
    threads.check_threads()


def warnings(config: Config) -> dict[str, str]:
    """Returns the warnings to log at startup, keyed by the configuration option that each concerns."""
    return secret_warnings(config) | _owner_warnings(config)


def _owner_warnings(config: Config) -> dict[str, str]:
    if os.geteuid() != 0 or not config.dir.exists() or not (owner := config.dir.stat().st_uid):
        return {}
    problem = f"{config.dir} belongs to user {owner}, who cannot open the files that this node creates as root"
    return {"dir": f"{problem}: run it as that user, or change their owner afterwards"}


def check_users(config: Config) -> None:
    """Raises ConfigError if the configured users are invalid, or if a variable's password has not reached them."""
    for option in sorted(secret_mistakes(config).keys() & {"requirepass", "user", "sentinel-password"}):
        raise ConfigError(
            option,
            "a password looks like a variable that was not expanded, and anyone could guess that text. respkv expands"
            f" no variables, so write the value, or use {option}-file. If the text is the password, change it first",
        )
    try:
        access = Access.without_clients(config, SYSTEM_CLOCK)
    except UsersError as error:
        raise ConfigError("user" if config.aclfile is None else "aclfile", error.reason) from None
    if config.unread_passwords and access.without_password:
        raise ConfigError(
            config.unread_passwords[0],
            "respkv does not read this variable, and would admit clients without a password. Set RESPKV_REQUIREPASS or"
            " RESPKV_REQUIREPASS_FILE, or unset it",
        )


def check_log_file(file: Path) -> None:
    """Raises ConfigError if the node could not append to `file`, or create it. Changes no files."""
    if not os.path.isdir(file.parent):  # noqa: PTH112 - never raises
        raise ConfigError("log-file", f"{file}: {os.strerror(errno.ENOENT)}")
    if os.path.isdir(file):  # noqa: PTH112
        raise ConfigError("log-file", f"{file}: {os.strerror(errno.EISDIR)}")
    if not os.access(file if os.path.lexists(file) else file.parent, os.W_OK):
        raise ConfigError("log-file", f"{file}: {os.strerror(errno.EACCES)}")


def _check_directory(config: Config) -> None:
    """Checks the data directory, or else the one in which the node would create it."""
    directory = config.dir
    nearest = next(path for path in (directory, *directory.absolute().parents) if os.path.lexists(path))
    if not nearest.is_dir():
        raise ConfigError("dir", f"{directory}: not a directory")
    if not os.access(nearest, os.R_OK | os.W_OK | os.X_OK):
        raise ConfigError("dir", f"{nearest}: not readable and writable by this user; change its owner or mode")


def create_directory(config: Config) -> None:
    """Creates the data directory if it is missing. Raises ConfigError."""
    try:
        make_directory(config.dir)
    except OSError as error:
        raise ConfigError("dir", f"{config.dir}: {error.strerror}") from None
