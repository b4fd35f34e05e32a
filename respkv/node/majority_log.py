"""Moved to `respkv.node.alerts`."""

from respkv.node.alerts import MajorityLog

__all__ = ["MajorityLog"]
