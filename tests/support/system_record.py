"""A fake shard 0 that holds one system record."""

from __future__ import annotations

from types import SimpleNamespace

from respkv.keyspace.system import NONE, SystemRecord
from respkv.replies.reply import RespError
from respkv.shard.pipeline.batching.admission import Admission
from tests.support.clock import LONG_S


class Shard:
    """Stands in for shard 0's handle, and replies at once.

    Attributes:
        competing: the contents that other nodes write just before each of the next proposals.
        error: the reply to every proposal, if set.
    """

    def __init__(self, record: SystemRecord = NONE) -> None:
        self.record = record
        self.competing: list[bytes] = []
        self.error: RespError | None = None
        self.admission = Admission()
        self.batcher = SimpleNamespace(timeout_s=LONG_S)

    def submit(self, args, on_reply):
        if self.competing:
            self.record = SystemRecord(self.record.version + 1, self.competing.pop(0))
        _, _, known, version, content = args
        if self.error is None and int(known) == self.record.version < int(version):
            self.record = SystemRecord(int(version), content)
            on_reply(self.record.version)
        else:
            on_reply(self.error or list(self.record))
