"""Runs FT.AGGREGATE and FT.HYBRID on hashes that are divided among real indexes, as if each were a shard."""

from __future__ import annotations

import shlex
from typing import Any
from zlib import crc32

import msgspec

from respkv.replies.reply import ByProtocol, RespError
from respkv.search import aggregate, hybrid
from respkv.search.declaring import parse_create
from respkv.search.index import Index
from respkv.search.view import View

Hashes = dict[bytes, dict[bytes, bytes]]


def arguments(line: str) -> list[bytes]:
    """Splits a command like a shell does."""
    return [word.encode("latin-1") for word in shlex.split(line)]


def rows_of(reply: Any) -> list[dict[str, Any]]:
    """The rows of a reply, with its strings decoded."""
    assert isinstance(reply, ByProtocol), reply
    return [dict(zip(row[::2], row[1::2], strict=True)) for row in _decoded(reply.resp2[1:])]


def _decoded(value: Any) -> Any:
    if isinstance(value, list):
        return list(map(_decoded, value))
    return value.decode("latin-1") if isinstance(value, bytes) else value


class Shards:
    """`results`, `reads` and `checks` describe the last request: what the shards returned, read and called."""

    module: Any = aggregate
    may_repeat = False

    def __init__(self, schema: str, hashes: Hashes, count: int = 1, options: str = "") -> None:
        self.definition = definition = parse_create(arguments(f"FT.CREATE idx {options} SCHEMA {schema}"))
        self._hashes = hashes
        self._indexes = [Index(definition) for _ in range(count)]
        self.results: list[Any] = []
        self.reads = self.checks = 0
        for key, content in hashes.items():
            index = self._indexes[crc32(key) % count]
            index.put(key, index.analyze(content, self._check))

    def __call__(self, request: str | list[bytes]) -> Any:
        """Takes the query and what follows it. An error is returned, not raised."""
        args = [b"FT.AGGREGATE", b"idx", *(arguments(request) if isinstance(request, str) else request)]
        self.reads = self.checks = 0
        return self._answer(args)

    def _answer(self, args: list[bytes], *options: Any) -> Any:
        module, self.results = self.module, []
        try:
            parsed = module.parse(args, *options)
            for index in self._indexes:
                view = View(index, index.numbers, self._content, self._check, len(self._indexes) == 1, self.may_repeat)
                result = module.run(parsed, view)
                self.results.append(msgspec.msgpack.decode(msgspec.msgpack.encode(result), type=module.ShardResult))
            return module.reply(parsed, self.results)
        except RespError as error:
            return error

    def _content(self, key: bytes) -> dict[bytes, bytes]:
        self.reads += 1
        return self._hashes[key]

    def _check(self) -> None:
        self.checks += 1


class HybridShards(Shards):
    module = hybrid
    may_repeat = True

    def _answer(self, args: list[bytes], *options: Any) -> Any:
        try:
            return super()._answer(args)
        except hybrid.Undecided as undecided:
            return super()._answer(args, undecided.passes[0])
