"""`respkv config get` and `set`: read and change the options of one running node."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from respkv.admin.client import Client, ClientError
from respkv.cli.credentials import with_login_hint
from respkv.cli.output import print_error, say
from respkv.cli.servers import address_of
from respkv.config import ConfigError
from respkv.text.printable import printable

TIMEOUT_S: Final = 30.0


def run_get(url: str, pattern: str) -> int:
    with Client(address_of(url), TIMEOUT_S, is_admin=True) as client:
        reply = [word.decode(errors="replace") for word in client.call("CONFIG", "GET", pattern)]
    if not reply:
        print_error(f"no option matches {pattern}")
        return 1
    for name, value in sorted(zip(reply[::2], reply[1::2], strict=True)):
        print(printable(f"{name} {value}"))
    return 0


def run_set(url: str, pairs: Sequence[str], *, rewrite: bool) -> int:
    if not pairs or len(pairs) % 2:
        raise ConfigError("config set", "takes pairs of NAME and VALUE")
    context = ""
    try:
        with Client(address_of(url), TIMEOUT_S, is_admin=True) as client:
            client.call("CONFIG", "SET", *pairs)
            if rewrite:
                context = "the options are set, but only until the node restarts: "
                client.call("CONFIG", "REWRITE")
    except ClientError as error:
        print_error(context + with_login_hint(str(error)))
        return 1
    say("OK")
    return 0
