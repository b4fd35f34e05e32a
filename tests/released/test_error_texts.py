"""The error texts by which tools and nodes of different releases recognize each other's errors."""

from __future__ import annotations

from respkv.replies import errors
from respkv.replies.errors import KnownError
from respkv.replies.reply import RespError
from respkv.shard.protocol.cross_shard import asks_for_coordinator, unavailable_cause
from respkv.shard.protocol.runs import QUERY_RUNNING

# As the latest release sends them, with `x` for each variable part.
RELEASED = {
    "UNKNOWN_COMMAND": "unknown command x",
    "UNKNOWN_SUBCOMMAND": "unknown subcommand 'x'. Try x HELP.",
    "UNSUPPORTED_COMMAND": "x is not supported by respkv",
    "NO_PASSWORD": "AUTH <password> called without any password configured for the default user",
    "CLUSTER_DISABLED": "This instance has cluster support disabled",
    "DB_OUT_OF_RANGE": "DB index is out of range",
    "SELECT_IN_CLUSTER": "SELECT is not allowed in cluster mode",
    "NO_SUCH_KEY": "no such key",
    "LIBRARY_EXISTS": "Library x already exists",
    "FUNCTION_EXISTS": "Function x already exists",
    "ONLY_ONE_SHARD": "the cluster has only one shard; use BACKUP BEGIN 0",
    "NO_SUCH_LIBRARY": "Library not found",
    "CORRUPT_VALUE": "the value is corrupt on disk and there is no other replica that can supply it: x",
    "INDEX_EXISTS": "Index already exists",
    "ALIAS_EXISTS": "Alias already exists",
    "NAME_TAKEN_BY_INDEX": "Alias conflicts with an existing index name",
    "NAME_TAKEN_BY_ALIAS": "Index name conflicts with an existing alias",
    "NOT_AN_INDEX_NAME": "Unknown index name (or name is an alias itself)",
    "DUPLICATE_FIELD": "Duplicate field in schema - x",
    "NO_SUCH_ALIAS": "Alias does not exist",
    "NO_SUCH_INDEX": "x: no such index",
    "AGGREGATION_LIMIT": "The aggregation exceeds the limit of x; x",
    "FILTER_FULL": "non scaling filter is full",
}


def test_the_released_texts_are_still_sent_and_recognized() -> None:
    assert RELEASED.keys() == KnownError.__members__.keys()
    for name, text in RELEASED.items():
        assert KnownError[name].error("x", "x").text == f"ERR {text}"
        assert KnownError.of(f"ERR {text}") is KnownError[name]


def test_the_replies_after_which_a_node_sends_a_command_again_are_unchanged() -> None:
    assert QUERY_RUNNING.text == "TRYAGAIN the query is still running"
    assert asks_for_coordinator(RespError("CROSSSHARD the transaction uses keys of another shard\n"))
    assert unavailable_cause(RespError("CROSSSHARD a shard of the transaction is unavailable: x")) == "x"
    for error in (errors.index_building("x", 0), errors.index_changed("x")):
        assert (error.text.startswith("TRYAGAIN index x "), errors.is_index_not_ready(error)) == (True, True)
