"""The child process in which a node exports its cluster for SYNC (`respkv.server.backup.exports`).

Its argument is a temporary directory, which it removes. Its standard input is a socket: it reads one line with a
`ChildRequest` from it, writes the RDB file to it, and exits as soon as the node's end is closed. The file is complete
only if the exit status is 0. The last line of its standard error is the reason for a failure, or else a warning.

Do not rename this module: a node that still runs after the package was upgraded starts it by name.
"""

from __future__ import annotations

import json
import os
import shutil
import ssl
import sys
import tempfile
import threading
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Final

import msgspec

from respkv.admin.client import Address, ClientError
from respkv.admin.transfer.child_request import ChildRequest, NodeTls
from respkv.admin.transfer.export.exporting import write_export
from respkv.config import Config, ConfigError
from respkv.system import launch, platform
from respkv.text.printable import printable

_NICE: Final = 10
_MARGIN_BYTES: Final = 16 << 20  # more than the export writes between two checks of the free space
_MESSAGE_CHARS_MAX: Final = 1000  # redis-cli reads an error into a buffer of 4 KiB


def export(request: ChildRequest, output: BinaryIO) -> str:
    """Writes the RDB file, and returns the export's last warning or "". Raises ClientError, ConfigError and OSError."""
    _check_space(request)
    warnings = [""]
    write_export(_address(request), output, lambda *_: _check_space(request), warnings.append)
    return warnings[-1]


def _check_space(request: ChildRequest) -> None:
    """Raises ClientError before the temporary files make the node refuse writes.

    They can do so only if both directories are short of space. Device numbers would not show whether the two share a
    disk, for example in a container.
    """
    temporary = tempfile.gettempdir()
    free_bytes = max(shutil.disk_usage(path).free for path in (temporary, os.fsdecode(request.data_dir)))
    if free_bytes < request.headroom_bytes + _MARGIN_BYTES:
        raise ClientError(
            "its temporary files would leave this node less than disk-headroom-bytes; use another node, or run "
            "`respkv export` on another machine"
        )


def _address(request: ChildRequest) -> Address:
    password, user = (text.decode(errors="surrogateescape") for text in (request.password, request.user))
    address = Address(request.host, request.port, password, user)
    return address if request.tls is None else _with_tls(address, request.tls)


def _with_tls(address: Address, tls: NodeTls) -> Address:
    """Presents the node's certificate, and trusts the node's CAs or, without any, that certificate alone."""
    trusted = tls.ca_cert_file or ("" if tls.ca_cert_dir else tls.cert_file)
    config = Config(
        tls_cert_file=Path(tls.cert_file),
        tls_key_file=Path(tls.key_file) if tls.key_file else None,
        tls_key_file_pass=tls.key_file_pass,
        tls_ca_cert_file=Path(trusted) if trusted else None,
        tls_ca_cert_dir=Path(tls.ca_cert_dir) if tls.ca_cert_dir else None,
        tls_ciphers=tls.ciphers,
    )
    address = address.with_node_tls(config)
    assert address.tls is not None
    address.tls.adjust(_allow_partial_chain)
    return address


def _allow_partial_chain(context: ssl.SSLContext) -> None:
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN


def _exit_with_node(directory: str) -> None:
    with suppress(OSError):  # the node has closed its end with unread data
        os.read(0, 1)
    launch.exit_removing(directory, status=1)


def _main(directory: str) -> int:
    os.nice(_NICE)
    platform.prefer_for_oom_kill()
    tempfile.tempdir = directory
    status = 1
    try:
        request = msgspec.convert(json.loads(sys.stdin.buffer.readline()), ChildRequest)
        threading.Thread(target=_exit_with_node, args=(directory,), daemon=True).start()
        with open(0, "wb", closefd=False) as output:
            message = export(request, output)
        status = 0
    except (ClientError, ConfigError, OSError) as error:
        message = str(error)
    finally:
        shutil.rmtree(directory, ignore_errors=True)
    sys.stderr.write(printable(message)[:_MESSAGE_CHARS_MAX] + "\n")
    return status


if __name__ == "__main__":
    sys.exit(_main(sys.argv[1]))
