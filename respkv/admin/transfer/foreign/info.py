"""Reads an index definition from Redis's reply to FT.INFO in RESP2."""

from __future__ import annotations

from typing import Any, Final

from respkv.admin.transfer.foreign import Conversion
from respkv.search.declaring import counted

NOT_REVEALED: Final = (
    "the search indexes are read with FT.INFO, which does not reveal aliases, synonyms, PHONETIC, TEMPORARY, "
    "EF_RUNTIME and EPSILON"
)
_RULE_OPTIONS: Final = {b"key_type": b"ON", b"default_language": b"LANGUAGE", b"default_score": b"SCORE"}
_VECTOR_OPTIONS: Final = {
    b"data_type": b"TYPE", b"dim": b"DIM", b"distance_metric": b"DISTANCE_METRIC", b"M": b"M",
    b"ef_construction": b"EF_CONSTRUCTION", b"ef_runtime": b"EF_RUNTIME", b"epsilon": b"EPSILON",
}  # fmt: skip


def pairs(reply: list[Any]) -> dict[bytes, Any]:
    return dict(zip(reply[::2], reply[1::2], strict=False))


def convert(name: bytes, info: dict[bytes, Any], conversion: Conversion) -> None:
    """Adds the index. An unknown option is passed on, so that the index is refused rather than changed."""
    try:
        rule = pairs(info[b"index_definition"])
        rule.setdefault(b"default_score", b"0")  # Redis leaves out a score of 0
        words = [*info[b"index_options"], b"PREFIX", *counted(rule.pop(b"prefixes", []))]
        if rule.pop(b"indexes_all", None) == b"true":
            words += b"INDEXALL", b"ENABLE"
        words += [word for key, value in rule.items() for word in (_RULE_OPTIONS.get(key, key.upper()), value)]
        if b"stopwords_list" in info:
            words += b"STOPWORDS", *counted(info[b"stopwords_list"] or [])
        words += b"SCHEMA", *(word for attribute in info[b"attributes"] for word in _field(attribute))
        conversion.add(name, [b"%d" % word if isinstance(word, int) else bytes(word) for word in words])
    except (LookupError, TypeError, AttributeError):
        conversion.refuse(name, "FT.INFO does not give its whole definition in a layout that respkv knows")


def _field(attribute: list[Any]) -> list[Any]:
    """The pairs of a field are followed by its flags, which have no values."""
    head, rest = pairs(attribute[:6]), attribute[6:]
    words = [head[b"identifier"], b"AS", head[b"attribute"], head[b"type"]]
    if head[b"type"] == b"VECTOR":
        flags = rest[len(rest) - len(rest) % 2 :]  # INDEXMISSING is the only one
        given = pairs(rest)
        algorithm = given.pop(b"algorithm")
        parameters = [word for key, value in given.items() for word in (_VECTOR_OPTIONS.get(key, key), value)]
        return [*words, algorithm, *counted(parameters), *flags]
    if rest[:2] == [b"SEPARATOR", b""]:  # the default of JSON
        rest = rest[2:]
    return words + [word for word in rest if word != b"UNF" or b"SORTABLE" in rest]
