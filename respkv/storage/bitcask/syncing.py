"""`SyncPoint`: an fdatasync of everything that a Bitcask has written so far, which may run in another thread."""

from __future__ import annotations

from respkv.storage.bitcask.datafile import DataFile
from respkv.storage.bitcask.log import Log


class SyncPoint:
    """A pending sync that makes all writes up to Raft log index `index` durable. Created by `Bitcask.sync_point`."""

    __slots__ = ("_cask", "_files", "_finished", "_key_logs", "_name_new", "index")

    def __init__(self, cask: Log, files: list[DataFile]) -> None:
        self.index = cask.applied
        self._cask = cask
        self._files = [(file, file.length) for file in files]
        writes = [(file, file.key_log.prepare_write(file.length)) for file in cask.files if file.key_log is not None]
        self._key_logs = [(file.key_log_path, write) for file, write in writes if write is not None]
        self._name_new = any(not file.named for file in cask.files)
        self._finished = False
        for file in files:
            file.pins += 1

    def run(self) -> None:
        """Blocks until the files are durable. It may run in any thread while the `Bitcask` stays in use.

        Raises `OSError` and marks the `Bitcask` as failed, because the kernel may have dropped the unwritten pages.
        """
        try:
            for file, _length in self._files:
                self._cask.disk.sync(file.fd)
            if self._name_new:
                self._cask.disk.sync_dir(self._cask.path)
        except BaseException:
            self._cask.failed = True
            raise
        for path, write in self._key_logs:
            write.run(path, self._cask.disk)

    def finish(self) -> None:
        """Records that `run` has returned. Call it in the thread that uses the `Bitcask`."""
        if self._finished:
            return
        self._finished = True
        for _path, write in self._key_logs:
            write.finish()
        for file, length in self._files:
            file.synced_length = max(file.synced_length, length)
            file.named = True
            file.unpin()
