"""Moved to `respkv.node.alerts`."""

from respkv.node.alerts import CredentialsLog

__all__ = ["CredentialsLog"]
