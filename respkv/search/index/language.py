"""Splits text into terms and finds their stems, by Redis's rules.

ASCII punctuation other than the underscore separates terms, unless a backslash precedes it. Control characters, such as
line breaks, always do. Stopwords are dropped and take no position.
"""

from __future__ import annotations

import re
from typing import Any, Final

from msgspec.structs import replace

from respkv.keyspace.suspension import Check, in_chunks
from respkv.search.index.extraction import fold
from respkv.search.schema import Definition

try:
    from Stemmer import Stemmer
except ModuleNotFoundError:  # from Python 3.15 on
    import snowballstemmer

    Stemmer = None

DEFAULT_STOPWORDS: Final = frozenset(
    b"a an and are as at be but by for if in into is it no not of on or such that the their then there these they this "
    b"to was will with".split()
)

_CONTROLS: Final = bytes(range(32)) + b"\x7f"
_SEPARATORS: Final = _CONTROLS + b" !\"#$%&'()*+,-./:;<=>?@[]^`{|}~"
_TO_SPACES: Final = bytes.maketrans(_SEPARATORS, b" " * len(_SEPARATORS))
# An atomic group stands in for the possessive repetition of a group, which Python 3.11.2 matches wrongly.
# The inner one frees the memory that `re` keeps for each repetition.
WORD: Final = re.compile(rb"(?>(?>(?:[^\\%b]++|\\[^%b]){1,1000})+)" % (re.escape(_SEPARATORS), re.escape(_CONTROLS)))
_CHUNK_BYTES: Final = 16 << 10
_STEMMED_BYTES_MAX: Final = 128


def _stemmer_for(language: str) -> Any:
    """PyStemmer and the slower snowballstemmer are generated from the same algorithms, and find the same stems."""
    # PyStemmer needs no cache, as each term is stemmed once.
    return snowballstemmer.stemmer(language) if Stemmer is None else Stemmer(language, 0)


class Language:
    """The stopwords and the stemmer of one definition."""

    def __init__(self, definition: Definition) -> None:
        given = definition.stopwords
        self.stopwords = DEFAULT_STOPWORDS if given is None else frozenset(map(fold, given))
        self._stemmer = _stemmer_for(definition.language)

    @classmethod
    def of_query(cls, definition: Definition, language: str | None, keeps_stopwords: bool) -> Language:
        """The rules for a query with the options LANGUAGE and NOSTOPWORDS."""
        stopwords = () if keeps_stopwords else definition.stopwords
        return cls(replace(definition, language=language or definition.language, stopwords=stopwords))

    def terms(self, text: bytes, check: Check) -> list[bytes]:
        """The terms of `text`, in order."""
        if b"\\" in text:
            return self._escaped_terms(fold(text), check)
        text = text.translate(_TO_SPACES)
        stopwords = self.stopwords
        found: list[bytes] = []
        start = 0
        while True:
            end = text.find(b" ", start + _CHUNK_BYTES)
            found += [word for word in fold(text[start : end if end > 0 else None]).split() if word not in stopwords]
            if end < 0:
                return found
            start = end
            check()

    def _escaped_terms(self, text: bytes, check: Check) -> list[bytes]:
        found: list[bytes] = []
        for chunk in in_chunks(WORD.finditer(text), check):
            # A NUL, which no word contains, stands in for an escaped backslash while the others are removed.
            words = [match[0].replace(b"\\\\", b"\0").replace(b"\\", b"").replace(b"\0", b"\\") for match in chunk]
            found += [word for word in words if word not in self.stopwords]
        return found

    def stem(self, term: bytes) -> bytes:
        """The stem of a term. A term that is very long or not UTF-8 is its own stem."""
        if len(term) > _STEMMED_BYTES_MAX:
            return term
        try:
            stem: str = self._stemmer.stemWord(term.decode())
        except UnicodeDecodeError:
            return term
        return stem.encode() or term
