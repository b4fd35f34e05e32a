"""A disk that can lose power."""

from __future__ import annotations

from respkv.fileio.disk import Disk
from tests.support.fault_disk import FaultDisk


class VolatileDisk(FaultDisk):
    """Keeps writes in `pending` until they are synced. Directory entries are durable immediately."""

    def __init__(self):
        super().__init__()
        self.pending = {}

    def write(self, fd, data, offset):
        self._intercept("write", fd, offset, len(data), data)
        self.pending.setdefault(fd, []).append((offset, bytes(data)))

    def sync(self, fd):
        super().sync(fd)
        for offset, data in self.pending.pop(fd, ()):
            Disk.write(self, fd, data, offset)

    def close(self, fd):
        """Discards the unsynced writes, which is the worst that can happen to them."""
        self.pending.pop(fd, None)
        super().close(fd)

    def crash(self, rng):
        """Keeps, tears or discards each unsynced write at random."""
        for fd, writes in self.pending.items():
            for offset, data in writes:
                kept = rng.choice((0, 0, len(data), rng.randrange(len(data) + 1)))
                Disk.write(self, fd, data[:kept], offset)
        self.pending.clear()
