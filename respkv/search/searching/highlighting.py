"""HIGHLIGHT and SUMMARIZE, with the output of Redis.

A *match* is a word of a TEXT field whose term is one by which the document matches the query. A *fragment* is a run of
matches that are close together. Redis ranks fragments by the rarity of their terms. Here the number of distinct terms
decides, because a summary must not depend on the statistics of one shard.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import lru_cache
from heapq import nlargest
from itertools import chain
from typing import Final, NamedTuple

from respkv.constants.tunables import Tunables
from respkv.keyspace.suspension import CHUNK_ITEMS, Check, in_chunks, sorted_in_chunks
from respkv.search.index.language import WORD, Language
from respkv.search.searching import limits
from respkv.search.words import Words

_GAP_WORDS_MAX: Final = 8  # between the positions of two matches of one fragment
_WORD_BYTES: Final = 6  # converts LEN, which is in words
_SEPARATORS: Final = b"\t !\"#$%&'()*+,-./:;<=>?@[]^`{|}~"  # at which a context may end
_OTHERS: Final = bytes(set(range(256)) - set(_SEPARATORS))
_SPACES: Final = re.compile(rb"\s+")
_CHARACTER: Final = re.compile(rb"(?s:.[\x80-\xbf]{0,3})?")
_CHUNK_BYTES: Final = 256 << 10
_CACHED_WORDS: Final = 4096

Tags = tuple[bytes, bytes]


class Summary(NamedTuple):
    fragments: int = 3
    words: int = 20
    separator: bytes = b"... "


@dataclass(slots=True)
class Markup:
    """The settings of HIGHLIGHT and of SUMMARIZE by field. Those under None are for all fields.

    `named` holds the fields that either option names, in order.
    """

    tags: dict[bytes | None, Tags] = field(default_factory=dict)
    summaries: dict[bytes | None, Summary] = field(default_factory=dict)
    named: dict[bytes, None] = field(default_factory=dict)

    def __bool__(self) -> bool:
        return bool(self.tags or self.summaries)

    def read_highlight(self, words: Words) -> None:
        names, tags = self._read_fields(words, "HIGHLIGHT"), (b"<b>", b"</b>")
        while words.accept(b"TAGS"):
            tags = words.take("HIGHLIGHT"), words.take("HIGHLIGHT")
        self.tags.update(dict.fromkeys(names, tags))

    def read_summarize(self, words: Words) -> None:
        names, summary = self._read_fields(words, "SUMMARIZE"), Summary()
        while True:
            if words.accept(b"FRAGS"):
                summary = summary._replace(fragments=words.integer("SUMMARIZE", 0, (1 << 32) - 1))
            elif words.accept(b"LEN"):
                summary = summary._replace(words=words.integer("SUMMARIZE", 0, (1 << 32) - 1))
            elif words.accept(b"SEPARATOR"):
                summary = summary._replace(separator=words.take("SUMMARIZE"))
            else:
                break
        self.summaries.update(dict.fromkeys(names, summary))

    def _read_fields(self, words: Words, option: str) -> list[bytes | None]:
        names = words.counted(option) if words.accept(b"FIELDS") else []
        self.named.update(dict.fromkeys(names))
        limits.check_fields(len(self.named), option)
        return [*names] or [None]


@dataclass(slots=True)
class _Fragment:
    """`spans` has the start and the end of each match. `first` and `last` are positions, which stopwords lack."""

    first: int
    last: int
    spans: list[int]
    terms: set[bytes]


class Highlighter:
    """Applies the markup of one request."""

    def __init__(self, markup: Markup, language: Language, tunables: Tunables, check: Check) -> None:
        self._markup = markup
        self._tunables = tunables
        self._check = check
        self._term_of = lru_cache(_CACHED_WORDS)(lambda word: b"".join(language.terms(word, check)))

    def apply(self, name: bytes, text: bytes, terms: set[bytes]) -> bytes:
        """Returns the text of the field `name` for the reply. Raises RespError if that is too large."""
        tags = self._markup.tags.get(name, self._markup.tags.get(None))
        summary = self._markup.summaries.get(name, self._markup.summaries.get(None))
        if tags is None and summary is None:
            return text
        fragments = self._fragments(text, terms) if terms else iter(())
        if (first := next(fragments, None)) is None:
            return self._head(text, summary) if summary and not tags else text
        fragments = chain([first], fragments)
        if summary is None:
            spans = chain.from_iterable(each.spans for each in fragments)
            return self._joined(_tagged(text, 0, len(text), spans, tags))
        best = nlargest(summary.fragments, fragments, key=lambda each: len(each.terms))
        best = sorted_in_chunks(best, self._check, lambda each: each.first)
        return self._joined(self._summary(text, best, summary, tags))

    def _fragments(self, text: bytes, terms: set[bytes]) -> Iterator[_Fragment]:
        fragment, position = None, 0
        for word in chain.from_iterable(in_chunks(WORD.finditer(text), self._check)):
            if not (term := self._term_of(word[0])):
                continue
            position += 1
            if term in terms:
                if fragment is not None and position - fragment.last > _GAP_WORDS_MAX:
                    yield fragment
                    fragment = None
                fragment = fragment or _Fragment(position, position, [], set())
                fragment.last = position
                fragment.spans += word.span()
                fragment.terms.add(term)
        if fragment is not None:
            yield fragment

    def _summary(self, text: bytes, best: list[_Fragment], summary: Summary, tags: Tags | None) -> Iterator[bytes]:
        """Each fragment gets whole words around it, up to its neighbors, in place of the words of LEN that it lacks."""
        for at, fragment in enumerate(best):
            start, end = fragment.spans[0], fragment.spans[-1]
            inside = fragment.last - fragment.first + 1 - len(fragment.spans) // 2
            if summary.words > inside:
                context_bytes = (summary.words - inside) // 2 * _WORD_BYTES
                low = max(start - context_bytes, best[at - 1].spans[-1] if at else 0)
                high = min(end + context_bytes, best[at + 1].spans[0] if at + 1 < len(best) else len(text) - 1)
                start -= len(text[low:start].lstrip(_OTHERS).lstrip(_SEPARATORS))
                end += 1 + len(text[end + 1 : high + 1].rstrip(_OTHERS).rstrip(_SEPARATORS))
            yield self._squeezed(self._joined(_tagged(text, start, end, fragment.spans, tags)))
            yield summary.separator

    def _head(self, text: bytes, summary: Summary) -> bytes:
        """The summary of a text without a match. It ends at a separator, even if that drops the text's last word."""
        head = self._squeezed(text[: (summary.words * summary.fragments + 1) * _WORD_BYTES])
        return (head.rstrip(_OTHERS) or b"".join(_CHARACTER.findall(head[:4])[:1])).rstrip()

    def _squeezed(self, text: bytes) -> bytes:
        """Replaces each run of white space with one space."""
        squeezed = bytearray()
        for start in range(0, len(text), _CHUNK_BYTES):
            part = _SPACES.sub(b" ", text[start : start + _CHUNK_BYTES])
            squeezed += part.lstrip() if squeezed.endswith(b" ") else part
            self._check()
        return bytes(squeezed)

    def _joined(self, parts: Iterable[bytes]) -> bytes:
        joined = bytearray()
        for count, part in enumerate(parts, 1):
            joined += part
            if len(joined) > self._tunables.search_result_bytes_max:
                raise limits.too_large(self._tunables)
            if not count % CHUNK_ITEMS:
                self._check()
        return bytes(joined)


def _tagged(text: bytes, start: int, end: int, spans: Iterable[int], tags: Tags | None) -> Iterator[bytes]:
    """The parts of `text[start:end]`, with the tags around each span."""
    if tags is not None:
        for at, bound in enumerate(spans):
            yield text[start:bound]
            yield tags[at % 2]
            start = bound
    yield text[start:end]
