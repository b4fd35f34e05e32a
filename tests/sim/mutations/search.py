"""Planted bugs that each remove one of the rules in `docs/internals/search.md`."""

from __future__ import annotations

from typing import Any

from respkv.search import saving
from respkv.search.indexer import Indexer
from respkv.search.pin import Pin
from respkv.search.saving import ContentHashes
from respkv.shard.replica import index_files
from respkv.shard.replica.index_files import IndexFiles
from tests.sim.mutations.planting import Replace, mutation, wrap


@mutation("a loaded document is taken to be current")
def loaded_documents_trusted(replace: Replace) -> None:
    @wrap(replace, ContentHashes, "confirm")
    def confirm(original: Any, self: ContentHashes, number: int, found: int) -> bool:
        return original(self, number, self._by_number[number] if number in self.unconfirmed else found)


@mutation("a loaded document stays in the index although its key is gone")
def loaded_documents_kept(replace: Replace) -> None:
    @wrap(replace, ContentHashes, "restore")
    def restore(original: Any, self: ContentHashes, *args: Any) -> None:
        original(self, *args)
        self.unconfirmed.clear()


@mutation("a document that changes during a save is saved with its new content hash")
def changes_during_save_ignored(replace: Replace) -> None:
    @wrap(replace, ContentHashes, "export")
    def export(original: Any, self: ContentHashes, *args: Any) -> Any:
        for part in original(self, *args):
            self.changed.clear()
            yield part


@mutation("the content hash of a JSON document omits its deltas")
def content_hash_omits_deltas(replace: Replace) -> None:
    @wrap(replace, saving, "_hash_document")
    def hash_document(original: Any, page: Any) -> int:
        return saving.xxh3_64_intdigest(page.stored_image) if page.stored_image else original(page)


@mutation("a document whose content is unchanged keeps its earlier slot and due time")
def confirmed_documents_not_tracked(replace: Replace) -> None:
    @wrap(replace, Indexer, "_track")
    def track(original: Any, self: Indexer, number: int, *args: Any) -> None:
        if number in self._hashes.changed:
            original(self, number, *args)


@mutation("the checksums of an index file are not verified")
def index_file_not_verified(replace: Replace) -> None:
    replace(index_files, "crc32", lambda *_: 0)


@mutation("index files use the last free disk space")
def index_files_fill_disk(replace: Replace) -> None:
    replace(IndexFiles, "_has_space", lambda *_: True)


@mutation("a queued job writes an index file after its replica has closed")
def index_file_written_after_close(replace: Replace) -> None:
    replace(IndexFiles, "_run_job", lambda self, job, **options: self._worker.run(job, **options))


@mutation("a key is not pending while background indexing waits for its document")
def pending_key_taken_before_read(replace: Replace) -> None:
    @wrap(replace, Indexer, "_read")
    def read(original: Any, self: Indexer, key: bytes, contents: Any) -> Any:
        if contents.cold._wait is not None and self.pin is None:
            self.pending_bytes -= self.pending.pop(key, 0)
        return original(self, key, contents)


@mutation("after a fetch, a pin reads a document without checking whether it was written meanwhile")
def pin_ignores_writes_during_fetch(replace: Replace) -> None:
    @wrap(replace, Pin, "content")
    def content(original: Any, self: Pin, key: bytes, check: Any) -> Any:
        return original(self, key, check) if key in self.written else self._contents.whole(key, check)
