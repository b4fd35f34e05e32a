"""Functions that read replies."""

from __future__ import annotations

from typing import Any

import hiredis

from respkv.admin.client import parse_info
from tests.support.wire import Wire


def error(reply: object) -> str:
    assert isinstance(reply, hiredis.ReplyError), reply
    return str(reply)


def pairs(reply: object) -> dict[bytes, Any]:
    assert isinstance(reply, list), reply
    return dict(zip(reply[::2], reply[1::2], strict=True))


def info(wire: Wire, *sections: str) -> dict[str, str]:
    return parse_info(wire(" ".join(["INFO", *sections])).decode())
