"""The reply of FT.INFO."""

from __future__ import annotations

from respkv.reply import ByProtocol, Reply
from respkv.search.declaring import create_command, flags_of, type_of
from respkv.search.schema import AnyField, Definition, TagField, TextField, VectorField

Info = dict[bytes, Reply]


def describe_definition(definition: Definition, aliases: list[bytes]) -> Info:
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
