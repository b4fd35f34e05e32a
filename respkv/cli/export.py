"""`respkv export`: writes a consistent snapshot of a cluster as an RDB file, with `respkv.admin.transfer.export`."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from contextlib import redirect_stdout
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

from respkv.admin.client import ClientError
from respkv.admin.tls import FLAGS
from respkv.admin.transfer.export.exporting import write_export
from respkv.admin.transfer.export.output import creating
from respkv.cli import servers
from respkv.cli.flags import plain_flags
from respkv.cli.incomplete import refuse_incomplete
from respkv.cli.output import failed, print_error, progress, refuse, resolve_path_argument, warn
from respkv.config import ConfigError
from respkv.reporting.suggestions import URL_VARIABLE
from respkv.system import signals
from respkv.text.printable import counted, printable

_NICE: Final = 5  # an export yields the CPU to nodes on the same machine
_WITH_VALUE: Final = ("--url", *(f"--{name}" for name in FLAGS))
_SWITCHES: Final = ("--users", "--replace", "--allow-incomplete")
_USERS_OMITTED: Final = "the backup does not include ACL users; --users includes them"


class Request(NamedTuple):
    """The export's command line. `file` is empty for standard output."""

    file: str
    url: str
    tls: servers.TlsValues
    with_users: bool
    replaces: bool
    allows_incomplete: bool


def plain_request(words: Sequence[str]) -> Request | None:
    """Parses the export's arguments if its options are plain (`plain_flags`), and any file comes first or last."""
    for files, options in (((), words), (words[:1], words[1:]), (words[-1:], words[:-1])):
        flags = plain_flags(options, _WITH_VALUE, _SWITCHES)
        if flags is not None and not (file := "".join(files)).startswith("-") and all(files):
            break
    else:
        return None
    return Request(
        file=file,
        url=flags.get("url", os.environ.get(URL_VARIABLE, servers.DEFAULT_URL)),
        tls={name: flags.get(name) for name in FLAGS},
        with_users="users" in flags,
        replaces="replace" in flags,
        allows_incomplete="allow-incomplete" in flags,
    )


def run(request: Request) -> int:
    """Raises ClientError and ConfigError."""
    url = servers.select(request.url, servers.complete_urls(request.url, request.tls), request.tls)
    options = {"with_users": request.with_users, "allows_incomplete": request.allows_incomplete}
    if request.file:
        return run_export(resolve_path_argument("FILE", request.file), url, replaces=request.replaces, **options)
    if request.replaces:
        return refuse("--replace needs FILE")
    return run_export_to_stream(url, **options)


@signals.exit_on_termination()
def run_export(
    path: Path, url: str, *, with_users: bool = False, replaces: bool = False, allows_incomplete: bool = False
) -> int:
    if path.exists() and not path.is_file():
        raise ConfigError("FILE", f"{path} already exists and is not a regular file")
    if path.exists() and not replaces:
        raise ConfigError("FILE", f"{path} already exists; --replace replaces it once the export is complete")
    try:
        with creating(path, warn, replaces=replaces, is_private=with_users) as output:  # users have password hashes
            count = _export(output, url, str(path), with_users=with_users, allows_incomplete=allows_incomplete)
    except ClientError as error:
        return failed(error)
    print(f"{counted(count, 'key')} written to {printable(path)}")
    return 0


@signals.exit_on_termination()
def run_export_to_stream(url: str, *, with_users: bool = False, allows_incomplete: bool = False) -> int:
    if sys.stdout.isatty():
        raise ConfigError("FILE", "is required when standard output is a terminal")
    output = sys.stdout.buffer
    try:
        with redirect_stdout(sys.stderr):  # otherwise the storage engine's log would become part of the file
            count = _export(output, url, "standard output", with_users=with_users, allows_incomplete=allows_incomplete)
    except ClientError as error:
        return failed(error)
    print(f"{counted(count, 'key')} written", file=sys.stderr)
    return 0


def _export(output: BinaryIO, url: str, name: str, *, with_users: bool, allows_incomplete: bool) -> int:
    os.nice(_NICE)
    on_incomplete = warn if allows_incomplete else refuse_incomplete
    with progress(f"writing {name}") as on_progress:
        count = write_export(
            servers.address_of(url), output, on_progress, warn, with_users=with_users, on_incomplete=on_incomplete
        )
    output.flush()
    if not with_users:
        print_error(_USERS_OMITTED)
    return count
