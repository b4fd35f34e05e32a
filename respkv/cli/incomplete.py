"""What a transfer does without `--allow-incomplete`."""

from __future__ import annotations

from respkv.admin.client import ClientError


def refuse_incomplete(problem: str) -> None:
    raise ClientError(f"{problem}; --allow-incomplete continues regardless", "ERR")
