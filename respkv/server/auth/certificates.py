"""The user names in a client's certificate, for `tls-auth-clients-user`."""

from __future__ import annotations

import asyncio
from typing import Any


def names_in_certificate(transport: asyncio.BaseTransport, field: str) -> list[bytes]:
    """Returns the first common name if `field` is `CN`, or all URIs among the alternative names if it is `URI`.

    There are none unless the client has presented a certificate that was verified.
    """
    tls = transport.get_extra_info("ssl_object")
    certificate: dict[str, Any] = (tls and tls.getpeercert()) or {}
    if field == "URI":
        return [value.encode() for kind, value in certificate.get("subjectAltName", ()) if kind == "URI"]
    subject = (pair for part in certificate.get("subject", ()) for pair in part)
    return [value.encode() for kind, value in subject if kind == "commonName"][:1]
