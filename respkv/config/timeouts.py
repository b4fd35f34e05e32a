"""The options that depend on `election-timeout-ms`: their defaults, and the values that cannot work with it."""

from __future__ import annotations

from respkv.config.errors import ConfigError
from respkv.config.tree import Config


def defaults(election_timeout_ms: int) -> dict[str, int]:
    """Returns the defaults of the dependent fields of `Config`. They keep their shipped ratio to the election timeout.

    A command must outlast the election, and a follower must get several heartbeats before it starts one. In the other
    direction the shipped values stay, because they also cover slow disks and bound the delay of idle followers.
    """
    shipped_ms = Config.election_timeout_ms
    return {
        "cluster_timeout_ms": Config.cluster_timeout_ms * max(election_timeout_ms, shipped_ms) // shipped_ms,
        "heartbeat_ms": Config.heartbeat_ms * min(election_timeout_ms, shipped_ms) // shipped_ms,
    }


def check(config: Config) -> None:
    """Raises ConfigError if a timeout contradicts the election timeout."""
    election_ms = config.election_timeout_ms
    if config.heartbeat_ms * 2 > election_ms:
        raise ConfigError(
            "heartbeat-ms", f"must be at most half of election-timeout-ms ({election_ms}), not {config.heartbeat_ms}"
        )
    # With the shipped election timeout, so short a wait can only be meant for clients that give up as early.
    if election_ms > Config.election_timeout_ms and config.cluster_timeout_ms <= election_ms:
        raise ConfigError(
            "cluster-timeout-ms",
            f"must exceed election-timeout-ms ({election_ms}), or commands fail before a silent leader is replaced;"
            f" its default is {defaults(election_ms)['cluster_timeout_ms']}",
        )
