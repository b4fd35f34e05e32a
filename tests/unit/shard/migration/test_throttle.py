"""The throttle of a migration's requests."""

from __future__ import annotations

from respkv.shard.migration.throttle import INTERVAL_S_MAX, Throttle
from tests.support.clock import ManualTime


def test_requests_that_do_not_rest_cause_no_long_rest_later() -> None:
    """The passes over changed keys are such requests."""
    time = ManualTime()
    throttle = Throttle(time.clock)
    for request in range(100):
        throttle.observe(100 * request)
        throttle.begin_request()
        time.advance(0.03)
        throttle.end_request()
    assert throttle.is_resting
    time.advance(INTERVAL_S_MAX)
    assert not throttle.is_resting
