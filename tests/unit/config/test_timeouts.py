"""The timeouts that follow `election-timeout-ms`."""

from __future__ import annotations

import pytest

from respkv.config import Config, ConfigError, Live, load


def loaded(**timeouts_ms: int) -> Config:
    return load(environ={}, flags={f"{name.replace('_', '-')}-ms": str(ms) for name, ms in timeouts_ms.items()})


@pytest.mark.parametrize(
    ("election_ms", "cluster_ms", "heartbeat_ms"),
    [(50, 4000, 10), (500, 4000, 100), (2000, 16_000, 100), (60_000, 480_000, 100)],
)
def test_the_defaults_follow_the_election_timeout(election_ms: int, cluster_ms: int, heartbeat_ms: int) -> None:
    config = loaded(election_timeout=election_ms)
    assert (config.cluster_timeout_ms, config.heartbeat_ms) == (cluster_ms, heartbeat_ms)


@pytest.mark.parametrize(("election_ms", "cluster_ms"), [(500, 200), (2000, 4000), (4000, 4500)])
def test_a_cluster_timeout_that_is_set_below_that_of_the_clients_is_kept(election_ms: int, cluster_ms: int) -> None:
    assert loaded(election_timeout=election_ms, cluster_timeout=cluster_ms).cluster_timeout_ms == cluster_ms


def test_an_election_timeout_that_no_command_outlasts_is_refused() -> None:
    refusal = r"cluster-timeout-ms: must exceed election-timeout-ms \(4000\).* its default is 32000"
    with pytest.raises(ConfigError, match=refusal):
        loaded(election_timeout=4000, cluster_timeout=4000)
    with pytest.raises(ConfigError, match=refusal):  # or CONFIG REWRITE would keep the node from starting
        Live(loaded(election_timeout=4000)).set({"cluster-timeout-ms": "4000"})
