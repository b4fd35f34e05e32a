"""The reply of FT.INFO."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from respkv.replies.reply import ByProtocol
from respkv.search.declaring import create_command, flags_of, type_of
from respkv.search.schema import AnyField, Definition, TagField, TextField, VectorField
from respkv.search.view import Status

Info = dict[bytes, Any]

_MB: Final = 1 << 20
_SUMMED: Final = (
    b"num_docs",
    b"max_doc_id",
    b"num_terms",
    b"num_records",
    b"inverted_sz_mb",
    b"vector_index_sz_mb",
    b"key_table_size_mb",
    b"total_index_memory_sz_mb",
    b"hash_indexing_failures",
)
# Some clients read the reply by position, so it has Redis's fields in Redis's order, and then ours. A value here
# stands in for a figure that only Redis has.
_LAYOUT: Final[Info] = {
    b"index_name": None, b"index_options": None, b"index_definition": None, b"attributes": None,
    b"num_docs": None, b"max_doc_id": None, b"num_terms": None, b"num_records": None, b"inverted_sz_mb": None,
    b"vector_index_sz_mb": None, b"total_inverted_index_blocks": 0, b"offset_vectors_sz_mb": 0.0,
    b"doc_table_size_mb": 0.0, b"sortable_values_size_mb": 0.0, b"key_table_size_mb": None, b"tag_overhead_sz_mb": 0.0,
    b"text_overhead_sz_mb": 0.0, b"total_index_memory_sz_mb": None, b"geoshapes_sz_mb": 0.0,
    b"records_per_doc_avg": None, b"bytes_per_record_avg": None, b"offsets_per_term_avg": 0.0,
    b"offset_bits_per_record_avg": 0.0, b"hash_indexing_failures": None, b"total_indexing_time": 0.0, b"indexing": None,
    b"percent_indexed": None, b"number_of_uses": 0, b"cleaning": 0, b"gc_stats": {}, b"cursor_stats": {},
    b"stopwords_list": None, b"dialect_stats": {}, b"Index Errors": None,
}  # fmt: skip
_FLAG_ORDER: Final = b"CASESENSITIVE SORTABLE UNF NOSTEM NOINDEX WITHSUFFIXTRIE INDEXEMPTY INDEXMISSING".split()


def describe(definition: Definition, aliases: list[bytes], status: Status) -> Info:
    """The reply of one shard."""
    index, counts = status.index, status.index.counts()
    key, reason = status.last_failure or (b"N/A", "N/A")
    info = _describe_definition(definition, aliases) | {
        b"num_docs": status.documents,
        b"max_doc_id": len(index),
        b"num_terms": counts.terms,
        b"num_records": counts.records,
        b"inverted_sz_mb": (index.memory_bytes - counts.key_bytes - counts.vector_bytes) / _MB,
        b"vector_index_sz_mb": counts.vector_bytes / _MB,
        b"key_table_size_mb": counts.key_bytes / _MB,
        b"total_index_memory_sz_mb": index.memory_bytes / _MB,
        b"hash_indexing_failures": status.failures,
        b"indexing": int(status.progress < 1),
        b"percent_indexed": status.progress,
        b"Index Errors": {
            b"indexing failures": status.failures,
            b"last indexing error": reason.encode(errors="backslashreplace"),
            b"last indexing error key": key,
            b"background indexing status": b"OK",
        },
    }
    return _completed(info)


def merged(replies: Sequence[Info]) -> Info:
    """Merges the replies of all shards. The last indexing error is that of the first shard that has one."""
    info: Info = replies[0] | {name: sum(reply[name] for reply in replies) for name in _SUMMED}
    info[b"indexing"] = max(reply[b"indexing"] for reply in replies)
    info[b"percent_indexed"] = sum(reply[b"percent_indexed"] for reply in replies) / len(replies)
    failed = next((reply for reply in replies if reply[b"hash_indexing_failures"]), info)
    info[b"Index Errors"] = failed[b"Index Errors"] | {b"indexing failures": info[b"hash_indexing_failures"]}
    return _completed(info)


def _completed(info: Info) -> Info:
    """Adds the averages, and arranges the fields."""
    documents, records = info[b"num_docs"], info[b"num_records"]
    info = (
        _LAYOUT
        | info
        | {
            b"records_per_doc_avg": records / documents if documents else 0.0,
            b"bytes_per_record_avg": info[b"inverted_sz_mb"] * _MB / records if records else 0.0,
        }
    )
    return {name: value for name, value in info.items() if value is not None}


def _describe_definition(definition: Definition, aliases: list[bytes]) -> Info:
    """The part that all shards share. `create_command` and `aliases`, which Redis lacks, serve `respkv import`."""
    rule: Info = {b"key_type": b"JSON" if definition.on_json else b"HASH", b"prefixes": list(definition.prefixes)}
    if definition.filter:
        rule[b"filter"] = definition.filter
    if definition.language != "english":
        rule[b"default_language"] = definition.language.encode()
    rule[b"default_score"] = definition.score
    if definition.score_field:
        rule[b"score_field"] = definition.score_field
    info: Info = {
        b"index_name": definition.name,
        b"index_options": [b"NOHL"] if definition.no_highlight else [],
        b"index_definition": rule,
        b"attributes": [_describe_field(field) for field in definition.fields],
    }
    if definition.stopwords is not None:
        info[b"stopwords_list"] = list(definition.stopwords)
    return info | {b"aliases": list(aliases), b"create_command": list(create_command(definition))}


def _describe_field(field: AnyField) -> ByProtocol:
    pairs: Info = {b"identifier": field.identifier, b"attribute": field.name, b"type": type_of(field)}
    if isinstance(field, TagField):
        pairs[b"SEPARATOR"] = field.separator
    elif isinstance(field, TextField):
        pairs[b"WEIGHT"] = field.weight
    elif isinstance(field, VectorField):
        pairs |= {b"algorithm": field.algorithm.encode(), b"data_type": field.component.encode()}
        pairs |= {b"dim": field.dimensions, b"distance_metric": field.metric.encode()}
        if field.algorithm == "HNSW":
            pairs |= {b"M": field.m, b"ef_construction": field.ef_construction}
    flags = sorted(flags_of(field), key=_FLAG_ORDER.index)
    return ByProtocol([*(word for pair in pairs.items() for word in pair), *flags], {**pairs, b"flags": flags})
