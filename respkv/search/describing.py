"""The reply of FT.INFO."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from respkv.reply import ByProtocol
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
# Clients expect these fields, which measure structures that only Redis has.
_ALWAYS_ZERO: Final = (
    b"doc_table_size_mb",
    b"sortable_values_size_mb",
    b"offset_vectors_sz_mb",
    b"offsets_per_term_avg",
    b"offset_bits_per_record_avg",
)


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
        **dict.fromkeys(_ALWAYS_ZERO, 0.0),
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
    return _with_averages(info)


def merged(replies: Sequence[Info]) -> Info:
    """Merges the replies of all shards. The last indexing error is that of the first shard that has one."""
    info: Info = replies[0] | {name: sum(reply[name] for reply in replies) for name in _SUMMED}
    info[b"indexing"] = max(reply[b"indexing"] for reply in replies)
    info[b"percent_indexed"] = sum(reply[b"percent_indexed"] for reply in replies) / len(replies)
    failed = next((reply for reply in replies if reply[b"hash_indexing_failures"]), info)
    info[b"Index Errors"] = failed[b"Index Errors"] | {b"indexing failures": info[b"hash_indexing_failures"]}
    return _with_averages(info)


def _with_averages(info: Info) -> Info:
    documents, records = info[b"num_docs"], info[b"num_records"]
    return info | {
        b"records_per_doc_avg": records / documents if documents else 0.0,
        b"bytes_per_record_avg": info[b"inverted_sz_mb"] * _MB / records if records else 0.0,
    }


def _describe_definition(definition: Definition, aliases: list[bytes]) -> Info:
    """The part that all shards share. `create_command` and `aliases`, which Redis lacks, serve `respkv import`."""
    rule: Info = {b"key_type": b"JSON" if definition.on_json else b"HASH", b"prefixes": list(definition.prefixes)}
    if definition.language != "english":
        rule[b"default_language"] = definition.language.encode()
    info: Info = {
        b"index_name": definition.name,
        b"index_options": [],
        b"index_definition": rule | {b"default_score": definition.score},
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
    flags = flags_of(field)
    return ByProtocol([*(word for pair in pairs.items() for word in pair), *flags], {**pairs, b"flags": flags})
