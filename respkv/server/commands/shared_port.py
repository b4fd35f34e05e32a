"""Rejects commands that would change only one of the processes behind `shared-port`, chosen by the kernel."""

from __future__ import annotations

from respkv.config import Config
from respkv.replies import errors
from respkv.server.session.session import Session


def require_own_port(session: Session, config: Config, command: str) -> None:
    """Raises RespError if the client has connected to the shared port."""
    if config.shared_port and not session.is_unix and session.local_address.endswith(f":{config.shared_port}"):
        raise errors.generic(
            f"{command} affects only one process, but port {config.shared_port} is shared by several; send it to each"
            f" process's own port, such as {config.port}"
        )
