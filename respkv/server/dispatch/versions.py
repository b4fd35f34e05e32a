"""Refuses a command on the client's node until the cluster version allows it.

Such a command must not be forwarded, because a leader of an older release closes the link on a command that it does not
know. The batched route leaves these commands to the general route until the version is raised, and a script's calls are
checked by the leader that runs it.
"""

from __future__ import annotations

import asyncio
from typing import Final

from respkv.peers.capabilities import Capabilities
from respkv.reply import RespError
from respkv.server.clients.flow_control import HELD
from respkv.server.dispatch.call import Call
from respkv.system.clock import Clock

_RECHECK_S: Final = 0.05


class VersionCheck:
    """Checks the commands that have a `Spec.cluster_version`.

    A new cluster serves clients shortly before it raises its version. Its commands wait for that, until `timeout_s`
    after the first of them arrived.
    """

    def __init__(self, capabilities: Capabilities, timeout_s: float, clock: Clock) -> None:
        self.has_version = capabilities.has_version
        self.has_extended_search = capabilities.has_extended_search
        self._capabilities = capabilities
        self._timeout_s = timeout_s
        self._now = clock.now
        self._deadline: float | None = None

    def hold_if_founding(self, call: Call) -> bool:
        """Delays the command and returns True if the cluster is about to allow it."""
        if not self._capabilities.expects_version(call.spec.cluster_version):
            return False
        if self._deadline is None:
            self._deadline = self._now() + self._timeout_s
        if self._now() >= self._deadline:
            return False
        call.connection.flow.pause(HELD)
        asyncio.get_running_loop().call_later(_RECHECK_S, call.connection.resume, HELD)
        return True

    def checked(self, call: Call) -> Call | RespError:
        """Returns the call, or the error that refuses it. A client that must log in first gets NOAUTH later."""
        try:
            if call.session.authenticated:
                self._capabilities.require_version(call.spec.cluster_version, call.spec.name.upper())
        except RespError as error:
            return error.with_traceback(None)
        return call
