"""A certificate authority for tests of TLS."""

from __future__ import annotations

from pathlib import Path

import trustme


class Authority:
    """A test CA that signs certificates and writes them to files."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.ca = trustme.CA()
        self.file = directory / "ca.pem"
        self.ca.cert_pem.write_to_path(self.file)

    def issue(self, name: str, *hosts: str) -> tuple[Path, Path]:
        """Issues a certificate for `hosts`, by default the loopback ones. Returns the certificate and key files."""
        issued = self.ca.issue_cert(*(hosts or ("localhost", "127.0.0.1")), common_name=name)
        certificate, key = self.directory / f"{name}.pem", self.directory / f"{name}.key"
        certificate.write_bytes(b"".join(blob.bytes() for blob in issued.cert_chain_pems))
        issued.private_key_pem.write_to_path(key)
        return certificate, key

    def tool_flags(self, name: str = "operator", prefix: str = "--") -> list[str]:
        """Returns the flags with which a tool trusts this CA and presents one of its certificates."""
        certificate, key = self.issue(name)
        return [f"{prefix}cert", str(certificate), f"{prefix}key", str(key), f"{prefix}cacert", str(self.file)]

    def node_options(self, name: str = "node", *hosts: str) -> dict[str, str]:
        """Returns the options of a `NodeProcess` that trusts this CA and presents one of its certificates."""
        certificate, key = self.issue(name, *hosts)
        return {"TLS_CERT_FILE": str(certificate), "TLS_KEY_FILE": str(key), "TLS_CA_CERT_FILE": str(self.file)}
