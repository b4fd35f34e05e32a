"""All fuzz targets by name. Each takes a `Random`, draws one case from it, runs it and raises if something is wrong."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Final

from tests.fuzz import aggregation, aof, clients, definitions, documents, files, peers, queries, rdb, replication

Target = Callable[[Random], None]

TARGETS: Final[dict[str, Target]] = {
    target.__name__: target
    for target in (
        clients.resp,
        clients.inline,
        clients.glob,
        clients.data_commands,
        clients.extreme_values,
        clients.dumps,
        clients.configuration,
        definitions.index_definitions,
        documents.json_texts,
        documents.json_paths,
        peers.before_the_handshake,
        peers.the_handshake,
        peers.frames_after_the_handshake,
        peers.messages_of_a_peer,
        files.records_and_frames,
        files.data_files,
        files.journals,
        files.identities,
        rdb.restored_values,
        rdb.filter_chunks,
        rdb.function_payloads,
        rdb.rdb_files,
        aof.append_only_files,
        aof.manifests,
        replication.replication_streams,
        aggregation.aggregate_arguments,
        aggregation.aggregate_expressions,
        aggregation.hybrid_arguments,
        queries.search_queries,
        queries.search_arguments,
    )
}

# Number of cases per target in the test suite: at most a few seconds of CPU each.
CASES: Final = {
    "extreme_values": 300,
    "messages_of_a_peer": 150,
    "index_definitions": 300,
    "hybrid_arguments": 250,
    "data_files": 250,
    "journals": 250,
    "identities": 250,
    "restored_values": 250,
    "append_only_files": 150,
    "replication_streams": 250,
}
CASES_DEFAULT: Final = 600
MEMORY_BYTES_MAX: Final = 24 << 20  # per case, above the process's baseline
HANG_S: Final = 60
