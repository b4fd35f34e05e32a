"""The in-memory index of one definition on one replica.

- A *value* is what a field is searched by: a tag, a number or a term. A *term* is a word of a TEXT field in lower case.
- A *posting* is the set of the documents that have one value in one field. An *index record* is one of them.
- A *code* is the number of a term in the dictionary of its field.
- A *field column* is an array with what each document has in one field, by document number. It lets an index remove a
  document whose content is gone, and serves ranges, sorting, grouping, phrases and scores.
- An *index entry* is a document's content, analyzed and ready to be added.
- A *lookup* finds the index records of some terms in one field.
- A *selection* is the result of a query on one index.

`Index` (`core`) has one field index per field (`fields`, `numeric`, `text`, `vectors`). `evaluation` finds the
documents of a query as bitmaps, and `selection` and `ordering` score and order them as arrays. `terms` and
`positions` have what both need of a query's index records and of the order of terms.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from respkv.search.index.core import Entry, Index
    from respkv.search.index.extraction import NotIndexable
    from respkv.search.index.selection import Selection

__all__ = ["Entry", "Index", "NotIndexable", "Selection"]

if not TYPE_CHECKING:

    def __getattr__(name: str) -> Any:
        """Imports on first use, so that importing `scoring` or `vectors` loads no third-party library."""
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from respkv.search.index import core

        return getattr(core, name)
