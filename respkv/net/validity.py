"""Reads the validity and issuers of X.509 certificates (RFC 5280), which `ssl` does not reveal for its own chain.

The results must not establish trust: no signature is verified.
"""

from __future__ import annotations

import binascii
import re
from contextlib import suppress
from datetime import datetime
from typing import Final, NamedTuple

_PEM: Final = re.compile(rb"-----BEGIN (?:TRUSTED |X509 )?CERTIFICATE-----([^-]+)-----END")
_SUBJECT_KEY_ID: Final = re.compile(rb"\x06\x03\x55\x1d\x0e\x04\x16\x04\x14(.{20})", re.DOTALL)  # extension 2.5.29.14
_VERSION_TAG: Final = 0xA0


class Validity(NamedTuple):
    """The Unix times at which a certificate becomes valid and expires."""

    start: int
    expiry: int


class _Certificate(NamedTuple):
    subject: bytes
    issuer: bytes
    validity: Validity
    der: bytes


def validity_by_role(chain_pem: bytes, trusted_pem: bytes) -> dict[str, Validity]:
    """Returns the validity of the first certificate of the chain as `node`, and that of one CA, if any, as `ca`.

    That CA is the first to expire among the certificate's issuers and the trusted CA that expires last. A bundle's old
    CA therefore counts only until the node has a certificate from the new one.
    """
    chain, trusted = _parse_all(chain_pem), _parse_all(trusted_pem)
    if not chain:
        return {}
    path = chain[:1]
    while (issuer := _find_issuer(path[-1], trusted) or _find_issuer(path[-1], chain)) and issuer not in path:
        path.append(issuer)
    found = {"node": chain[0].validity}
    if authorities := path[1:] + sorted(trusted, key=_expiry)[-1:]:
        found["ca"] = min(authorities, key=_expiry).validity
    return found


def order_problem(chain_pem: bytes) -> str:
    """Returns why a chain is out of order, or "". OpenSSL only finds that the key is not the first certificate's."""
    chain = _parse_all(chain_pem)
    if any(chain[0].subject == each.issuer != each.subject for each in chain[1:]):
        return "starts with a CA; put the certificate of the key first, and then each issuer"
    return ""


def _expiry(certificate: _Certificate) -> int:
    return certificate.validity.expiry


def _find_issuer(issued: _Certificate, candidates: list[_Certificate]) -> _Certificate | None:
    def rank(candidate: _Certificate) -> tuple[bool, int]:
        key_id = _SUBJECT_KEY_ID.search(candidate.der)  # a new CA often has the name of the old one
        return key_id is not None and key_id[1] in issued.der, _expiry(candidate)

    return max((each for each in candidates if each.subject == issued.issuer), key=rank, default=None)


def _parse_all(pem: bytes) -> list[_Certificate]:
    found = []
    for encoded in _PEM.findall(pem):
        with suppress(ValueError, IndexError):  # OpenSSL decides whether a file is usable
            found.append(_parse(binascii.a2b_base64(encoded)))
    return found


def _parse(der: bytes) -> _Certificate:
    signed = _elements(_elements(der)[0])[0]
    fields = _elements(signed)
    _serial, _algorithm, issuer, period, subject, *_ = fields[1:] if signed[0] == _VERSION_TAG else fields
    start, expiry = map(_unix_time, _elements(period))
    return _Certificate(subject, issuer, Validity(start, expiry), der)


def _elements(der: bytes) -> list[bytes]:
    """Returns the contents of consecutive DER elements, without their tags and lengths."""
    found = []
    while der:
        start, length = 2, der[1]
        if length & 0x80:
            start += length & 0x7F
            length = int.from_bytes(der[2:start])
        found.append(der[start : start + length])
        der = der[start + length :]
    return found


def _unix_time(encoded: bytes) -> int:
    text = encoded.decode()
    if len(text) == len("YYMMDDHHMMSSZ"):
        text = ("20" if text < "50" else "19") + text
    return int(datetime.fromisoformat(f"{text[:8]}T{text[8:]}").timestamp())
