"""Mutual authentication of two nodes with the cluster secret, before either parses anything that the other sends.

Only fixed-length fields are exchanged until both proofs are verified. A proof is an HMAC-SHA-256 (RFC 2104) of both
nonces.

| step | from     | bytes | content                                             |
| ---- | -------- | ----- | --------------------------------------------------- |
| 1    | dialer   | 36    | `RKV1`, nonce of the dialer                         |
| 2    | acceptor | 64    | nonce of the acceptor, proof of the acceptor        |
| 3    | dialer   | 32    | proof of the dialer                                 |

While the secret is rotated, a node also has an *alternate* secret. The acceptor always uses its main secret, and the
dialer continues with whichever of its two secrets verifies the acceptor's proof.

This module does no I/O. It authenticates the two ends of the connection but not the bytes that follow, whose CRC only
detects accidental corruption. On an untrusted network, use `tls-cluster` or a tunnel for the peer port.
"""

from __future__ import annotations

import hashlib
import hmac
import os

from respkv.net.tls_stream import TLS_RECORD

MAGIC = b"RKV1"
NONCE_BYTES = 32
PROOF_BYTES = 32


class HandshakeError(Exception):
    """The peer does not speak this protocol or does not know the secret."""


class Handshake:
    """One side of the handshake. `feed` it the received bytes and send what `take_output` returns until `done`."""

    def __init__(self, secret: bytes, *, dialer: bool, nonce: bytes | None = None, alternate: bytes = b"") -> None:
        self._secret = secret
        self._alternate = alternate
        self._dialer = dialer
        self._nonce = nonce or os.urandom(NONCE_BYTES)
        self._theirs = b""
        self._buffer = b""
        self._output = MAGIC + self._nonce if dialer else b""
        self.done = False

    @property
    def rest(self) -> bytes:
        """Once `done` is true, the bytes received after the handshake."""
        return self._buffer

    def take_output(self) -> bytes:
        output, self._output = self._output, b""
        return output

    def feed(self, data: bytes) -> None:
        """Processes received bytes. Raises HandshakeError, after which the connection must be closed without a
        response."""
        self._buffer += data
        if self._dialer:
            self._feed_dialer()
        else:
            self._feed_acceptor()

    def _feed_dialer(self) -> None:
        if self.done or len(self._buffer) < NONCE_BYTES + PROOF_BYTES:
            return
        self._theirs = self._take(NONCE_BYTES)
        if self._alternate and not hmac.compare_digest(self._buffer[:PROOF_BYTES], self._proof(b"acceptor")):
            self._secret = self._alternate
        self._verify(b"acceptor")
        self._output += self._proof(b"dialer")
        self.done = True

    def _feed_acceptor(self) -> None:
        head = self._buffer[: len(MAGIC)]
        if not self._theirs and head != MAGIC[: len(head)]:
            is_tls = head.startswith(TLS_RECORD + b"\x03")
            raise HandshakeError(
                "the peer uses TLS, but tls-cluster is no on this node" if is_tls else "not a respkv node"
            )
        if not self._theirs and len(self._buffer) >= len(MAGIC) + NONCE_BYTES:
            self._take(len(MAGIC))
            self._theirs = self._take(NONCE_BYTES)
            self._output += self._nonce + self._proof(b"acceptor")
        if self._theirs and not self.done and len(self._buffer) >= PROOF_BYTES:
            self._verify(b"dialer")
            self.done = True

    def _take(self, count: int) -> bytes:
        taken, self._buffer = self._buffer[:count], self._buffer[count:]
        return taken

    def _verify(self, role: bytes) -> None:
        if not hmac.compare_digest(self._take(PROOF_BYTES), self._proof(role)):
            raise HandshakeError("wrong cluster secret")

    def _proof(self, role: bytes) -> bytes:
        nonces = self._nonce + self._theirs if self._dialer else self._theirs + self._nonce
        return hmac.new(self._secret, role + nonces, hashlib.sha256).digest()
