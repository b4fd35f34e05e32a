"""Which certificates a node reports, and their validity periods."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding

from respkv.net.validity import Validity, validity_by_role


class Certificate:
    def __init__(self, name: str, year: int, issuer: Certificate | None = None) -> None:
        self.name, self.key = x509.Name.from_rfc4514_string(f"CN={name}"), Ed25519PrivateKey.generate()
        start, expiry = datetime(1999, 1, 2, 3, 4, 5, tzinfo=UTC), datetime(year, 12, 31, 23, 59, 59, tzinfo=UTC)
        self.validity = Validity(int(start.timestamp()), int(expiry.timestamp()))
        issuer = issuer or self
        self.pem: bytes = (
            x509.CertificateBuilder(issuer.name, self.name, self.key.public_key(), 1, start, expiry)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(self.key.public_key()), False)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer.key.public_key()), False)
            .sign(issuer.key, None)
            .public_bytes(Encoding.PEM)
        )


@pytest.mark.parametrize("year", [2049, 2050, 9999])
def test_both_time_formats_are_read_and_other_content_is_skipped(year: int) -> None:
    own = Certificate("node", year)
    corrupt = b"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"
    assert validity_by_role(b"comment\n" + own.pem.replace(b"\n", b"\r\n"), corrupt) == {"node": own.validity}


@pytest.mark.parametrize("new_name", ["ca", "another"])
def test_the_old_ca_of_a_bundle_counts_until_the_node_has_left_it(new_name: str) -> None:
    old, new = Certificate("ca", 2030), Certificate(new_name, 2040)
    for issuer in (old, new):
        assert validity_by_role(Certificate("node", 2029, issuer).pem, old.pem + new.pem)["ca"] == issuer.validity


def test_an_intermediate_ca_and_a_separate_client_ca_count() -> None:
    root, for_clients = Certificate("root", 2040), Certificate("clients", 2030)
    intermediate = Certificate("intermediate", 2031, root)
    chain = Certificate("node", 2035, intermediate).pem + intermediate.pem
    assert validity_by_role(chain, root.pem)["ca"] == intermediate.validity
    assert validity_by_role(chain, for_clients.pem)["ca"] == for_clients.validity
