"""Notifications and invalidations of a chunked entry, during whose application other clients are served."""

from __future__ import annotations

import pytest

from respkv.constants.tunables import Tunables
from tests.scenarios.server.pushes import event, invalidation, is_silent, listen, tracking
from tests.sim.cluster import Sim

SMALL_CHUNKS = Tunables(large_value_bytes=1000, log_chunk_bytes=1000)
VALUE = b"v" * 1500

pytestmark = pytest.mark.parametrize("options", [[], ["EX", 100]], ids=["plain", "with options"])


def begin_applying(sim: Sim, options: list) -> None:
    sim["a"].sync_s = (0.1, 0.1)
    sim.send("a", ["SET", "key", VALUE, *options])
    sim.run_until(lambda: sim.replica("a").handle.attachment.applier._chunked_applier._running)


def test_a_read_does_not_send_the_notifications_early(options):
    with Sim(tunables=SMALL_CHUNKS, notify_keyspace_events="E$") as sim:
        client, reader = listen(sim, "a", "key"), sim.connect("b")
        begin_applying(sim, options)
        reader.send("DBSIZE")
        assert is_silent(client, 0.05)
        assert client.replies(2) == [invalidation("key"), event("key")]


def test_the_first_tracking_client_gets_the_invalidation(options):
    with Sim(nodes=1, tunables=SMALL_CHUNKS) as sim:
        begin_applying(sim, options)
        client = tracking(sim, "a")
        assert client("GET key") is None
        assert client.replies(1) == [invalidation("key")]
