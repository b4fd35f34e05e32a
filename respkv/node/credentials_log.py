"""Warns in the log when the credentials in the configuration are not those in force."""

from __future__ import annotations

import structlog

from respkv.config import Config
from respkv.config.advice import overridden_warning
from respkv.server.auth.access import Access

log = structlog.get_logger()


class CredentialsLog:
    """Logs each overridden option at startup, and again when the users that differ change."""

    def __init__(self, access: Access, config: Config) -> None:
        self._access = access
        self._node = config.node
        self._logged: dict[str, list[bytes]] = {}
        self._must_list_undefined = bool(config.user)

    def poll(self) -> None:
        access = self._access
        access.configured.refresh()
        overridden = access.overridden()
        for option, names in overridden.items():
            if names != self._logged.get(option):
                reason = overridden_warning(option, [self._node])
                log.warning("credentials_overridden", option=option, users=_joined(names), reason=reason)
        self._logged = overridden
        if self._must_list_undefined and access.known:
            self._must_list_undefined = False
            if names := access.configured.undefined(access.users):
                reason = "these users exist although `user` omits them; to remove one, run ACL DELUSER"
                log.warning("users_not_configured", users=_joined(names), reason=reason)


def _joined(names: list[bytes]) -> str:
    return b",".join(names).decode(errors="replace")
