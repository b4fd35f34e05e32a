"""The adapter accepts only the PySyncObj release that it was written for, and alone uses its private names."""

import re
from pathlib import Path

import pysyncobj.syncobj as library
import pytest
from pysyncobj import SyncObj
from pysyncobj.transport import Transport

import respkv
from respkv.raft import pysyncobj_adapter
from respkv.raft.log import ShardLog
from respkv.raft.pysyncobj_adapter import PySyncObjAdapter
from respkv.raft.timing import NEVER, Timing
from respkv.system.clock import Clock
from tests.support.clock import ManualTime, stopped_clock

PRIVATE = re.compile(r"\b_(?:SyncObj__\w+|poller|onTick|onMessageReceived|onNode\w+|RAFT_STATE|checkCommandsToApply)\b")


def test_any_other_release_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(library, "VERSION", "0.3.18")
    with pytest.raises(RuntimeError, match=r"needs pysyncobj 0\.3\.17, found 0\.3\.18"):
        pysyncobj_adapter.check_library()


@pytest.mark.parametrize(
    ("where", "name"),
    [(library, name) for name in pysyncobj_adapter.MODULE_NAMES]
    + [(SyncObj, name) for name in pysyncobj_adapter.METHODS]
    + [(Transport, name) for name in pysyncobj_adapter.TRANSPORT_METHODS],
)
def test_a_library_that_lacks_a_name_we_use_is_refused_at_the_start(
    monkeypatch: pytest.MonkeyPatch, where: object, name: str
) -> None:
    pysyncobj_adapter.check_library()
    monkeypatch.delattr(where, name)
    with pytest.raises(RuntimeError, match=f"lacks {name}"):
        pysyncobj_adapter.check_library()


def adapter(name: str, clock: Clock) -> PySyncObjAdapter:
    shard_log = ShardLog(0, [], lambda _: None)
    callbacks = dict.fromkeys(("outgoing", "heartbeat", "role_changed"), lambda *_: None)
    return PySyncObjAdapter(name, shard_log, 0, Timing(), 0.0, clock=clock, **callbacks)


def test_an_object_of_the_library_that_lacks_a_field_we_use_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    def init(self: SyncObj, *args: object, **options: object) -> None:
        original(self, *args, **options)
        del self._SyncObj__noopIDx

    original = SyncObj.__init__
    monkeypatch.setattr(SyncObj, "__init__", init)
    with pytest.raises(RuntimeError, match="lacks _SyncObj__noopIDx"):
        adapter("a", stopped_clock())


def test_the_library_reads_the_clock_of_the_replica_that_calls_it() -> None:
    cores = [adapter("a", ManualTime(100.0).clock), adapter("b", ManualTime(9000.0).clock)]
    request = {"type": "request_vote", "term": 5, "last_log_index": 9, "last_log_term": 4}
    for action in (PySyncObjAdapter.begin_term, lambda core: core.take("c", request)):
        for core in cores:
            core.election_deadline = NEVER
            action(core)
            assert 0 < core.election_deadline - core.now() <= 2 * core.timing.election_min


def test_only_the_adapter_uses_private_names_of_the_library_and_it_lists_all_of_them() -> None:
    assert respkv.__file__ is not None
    root = Path(respkv.__file__).parent
    for path in root.rglob("*.py"):
        used = set(PRIVATE.findall(path.read_text()))
        if path == Path(pysyncobj_adapter.__file__):
            assert used == {
                *pysyncobj_adapter.METHODS,
                *pysyncobj_adapter.TRANSPORT_METHODS,
                *pysyncobj_adapter.FIELDS,
                "_RAFT_STATE",
            }
        else:
            assert not used, path
