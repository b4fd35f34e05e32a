"""The commands for a standby give the source's values on Redis and Valkey too."""

from __future__ import annotations

from contextlib import closing

import pytest

from respkv.constants.tunables import Tunables
from tests.compat.import_sources import PROGRAMS
from tests.compat.targets import SocketTarget
from tests.support.mirroring import Mirroring, Workload

KINDS = ["list", "hash", "set", "zset", "string", "stream"]
LATER_KINDS = {"redis": [], "redis-8": ["expiring", "nack"], "valkey": ["expiring"]}
pytestmark = pytest.mark.parametrize("program", PROGRAMS)


@pytest.fixture
def target(sources, program):
    with closing(SocketTarget(sources.server(program=program).port)) as target:
        yield target


@pytest.mark.sample(1)
@pytest.mark.slow
def test_the_target_equals_the_source_after_every_update(tmp_path, program, target):
    for seed, kind in enumerate([*KINDS, *LATER_KINDS[program], "stream"]):
        with Mirroring(tmp_path / str(seed), target, tunables=Tunables(page_items_max=8)) as run:
            run.copy_all()
            Workload(run, kind, seed, is_timed=False).check(30)


def test_a_stream_with_pending_entries_above_its_last_id_and_a_long_value(tmp_path, target):
    with Mirroring(tmp_path, target) as run:
        run(("XADD", "k", 1, "f", "x" * 16_378), "XADD k 2 f v", "XADD k 3 f v", "XGROUP CREATE k g 0")
        run("XREADGROUP GROUP g c STREAMS k >", "XDEL k 3", "XSETID k 2")
        run.check()
        run("XSETID k 2 ENTRIESADDED 2")
        run.send()
        assert target.run([[b"XINFO", b"GROUPS", b"k"]])[0][0][8:10] == [b"entries-read", 2]
