"""Maps the stored type code of each collection type to the class through which commands read and change it."""

from __future__ import annotations

from typing import Final

from respkv.keyspace.collections.documents import DocumentValue
from respkv.keyspace.collections.hashes import HashValue
from respkv.keyspace.collections.lists import ListValue
from respkv.keyspace.collections.sets import SetValue
from respkv.keyspace.collections.sorted_sets import SortedSetValue
from respkv.keyspace.collections.streams import StreamValue
from respkv.keyspace.collections.values import Collection

VALUES: Final[dict[int, type[Collection]]] = {
    kind.type: kind for kind in (HashValue, ListValue, SetValue, SortedSetValue, StreamValue, DocumentValue)
}
