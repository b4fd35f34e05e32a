"""Keeps imports and restores out of a standby."""

from __future__ import annotations

from respkv.acl.standby import POSITION_KEY, PROMOTED
from respkv.admin.client import Address, ClientError, error_code
from respkv.admin.overview import query_node
from respkv.admin.transfer.pipeline import ReadingPipeline, checked


def refuse_standby(target: Address, verb: str) -> None:
    """Raises ClientError if `target` may be a standby, which must not differ from its source."""
    with ReadingPipeline(target) as server:
        value = server.ask([("GET", POSITION_KEY)])[0]
    key = POSITION_KEY.decode()
    if error_code(value) in ("NOPERM", "MOVED"):
        if (read_only := query_node(target).info.get("standby_read_only")) is None:
            raise ClientError(f"cannot tell whether {target} is a standby, because `GET {key}` fails: {value}")
        is_standby = read_only == "1"
    else:
        is_standby = checked(value) not in (None, PROMOTED)
    if is_standby:
        raise ClientError(
            f"{target} is a standby; {verb} into its source, or promote it with `SET {key} {PROMOTED.decode()}`"
        )
