"""What a node sends to the child process that exports for SYNC (`respkv.admin.transfer.child`)."""

from __future__ import annotations

import msgspec


class NodeTls(msgspec.Struct, frozen=True):
    """The node's `tls-*` options. A path that is not set is empty."""

    cert_file: str
    key_file: str
    key_file_pass: str
    ca_cert_file: str
    ca_cert_dir: str
    ciphers: str


class ChildRequest(msgspec.Struct, frozen=True, kw_only=True):
    """Where the child connects, and as which user.

    Attributes:
        password: empty if the client needs no login.
        tls: None for plain connections.
        data_dir, headroom_bytes: the node's options `dir` and `disk-headroom-bytes`.
    """

    host: str
    port: int
    user: bytes
    password: bytes
    tls: NodeTls | None
    data_dir: bytes
    headroom_bytes: int
