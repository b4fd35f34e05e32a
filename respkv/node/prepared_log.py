"""Moved to `respkv.node.alerts`."""

from respkv.node.alerts import PreparedLog

__all__ = ["PreparedLog"]
