"""The Prometheus metrics of the loaded TLS certificates, by role. They are absent without TLS."""

from __future__ import annotations

from typing import Final

from respkv.net.validity import Validity
from respkv.server.metrics.prometheus import Gauge

CERTIFICATE_GAUGES: Final[tuple[Gauge[dict[str, Validity]], ...]] = (
    Gauge(
        "tls_certificate_start_timestamp_seconds",
        "Unix time from which the loaded certificate is valid.",
        lambda certificates: {(role,): validity.start for role, validity in certificates.items()},
        ("role",),
    ),
    Gauge(
        "tls_certificate_expiry_timestamp_seconds",
        "Unix time at which the loaded certificate expires.",
        lambda certificates: {(role,): validity.expiry for role, validity in certificates.items()},
        ("role",),
    ),
)
