"""The FILTER of an index definition, which decides whether a key with one of its prefixes is a document."""

from __future__ import annotations

from typing import Any

from respkv.keyspace.suspension import Check
from respkv.replies.errors import KnownError
from respkv.replies.reply import RespError
from respkv.search import loading
from respkv.search.aggregate.expressions import ExpressionParser
from respkv.search.aggregate.limits import Budget
from respkv.search.aggregate.steps import KEY
from respkv.search.aggregate.values import Properties
from respkv.search.schema import Definition


class Filter:
    """A property is the key, a field of the index, or any other hash field or top-level JSON member."""

    def __init__(self, text: bytes) -> None:
        self._expression = ExpressionParser().parse(text)

    def accepts(self, definition: Definition, key: bytes, content: Any, check: Check) -> bool:
        """As in Redis, an expression that fails, for example on a missing property, rejects the key."""
        properties: Properties = {}
        for name in self._expression.reads:
            if not definition.on_json:
                if (text := loading.load(definition, content, name, 2, check)) is not None:
                    properties[name] = text
                continue
            source = name if definition.field_named(name) or name.startswith(b"$") else b"$." + name
            if not isinstance(value := loading.returned(definition, content, source, 2, check), loading.Absent):
                properties[name] = value
        properties[KEY] = key  # it hides a field of that name
        try:
            return bool(self._expression.evaluate(properties, Budget(check)))
        except RespError as error:
            # A temporary condition or a limit says nothing about the document.
            if error.code != "ERR" or KnownError.of(error) is KnownError.AGGREGATION_LIMIT:
                raise
            return False
