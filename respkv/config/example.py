"""Recognizes the placeholder secret of the example configuration files in `conf/cluster`."""

from __future__ import annotations

from typing import Final

EXAMPLE_SECRET: Final = "change me: openssl rand -hex 32"  # noqa: S105 - it is public


def is_example_secret(secret: str) -> bool:
    """Whether `secret` is the published placeholder, with which anybody can pose as a node of the cluster."""
    return secret == EXAMPLE_SECRET
