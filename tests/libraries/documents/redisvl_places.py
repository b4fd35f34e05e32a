"""redisvl's geographic, fuzzy and hybrid queries, and bulk updates: `python -m documents.redisvl_places URL`."""

import sys
from typing import Any

from documents.support import DIMENSIONS, TEXTS, TOPICS, embed, expect
from redisvl.index import SearchIndex
from redisvl.query import AggregateHybridQuery, FilterQuery, HybridQuery, VectorQuery
from redisvl.query.filter import Geo, GeoRadius, Text
from redisvl.redis.utils import array_to_buffer

PLACES = ("10.75,59.91", "10.2,59.74", "5.32,60.39")  # 0, 36 and 305 km from Oslo
NEAR_OSLO = Geo("place") == GeoRadius(10.75, 59.91, 40, "km")
SOUP = embed("soup")
SHOWN: dict[str, Any] = {"return_fields": ["topic"]}


def filters(index: SearchIndex) -> None:
    def topics(condition: Any) -> list[str]:
        return [found["topic"] for found in index.query(FilterQuery(condition, sort_by="topic", **SHOWN))]

    expect(topics(NEAR_OSLO), ["cat", "train"])
    expect(topics(Geo("place") == GeoRadius(10.75, 59.91, 20, "mi")), ["cat"])
    expect(topics(Geo("place") != GeoRadius(10.75, 59.91, 40_000, "m")), ["soup"])
    expect(topics(Text("text") % "%sleps%"), ["cat"])
    expect(topics(Text("text") % "%tonite%"), [])
    expect(topics(Text("text") % "%%tonigt%% | %%erli%%"), ["soup", "train"])
    for policy in ({}, {"hybrid_policy": "ADHOC_BF"}, {"hybrid_policy": "BATCHES", "batch_size": 1}):
        nearest = VectorQuery(embed("train soup"), "vector", filter_expression=NEAR_OSLO, **policy, **SHOWN)
        expect([found["topic"] for found in index.query(nearest)], ["train", "cat"])


def hybrid(index: SearchIndex) -> None:
    """redisvl makes the words optional, so they rank all documents: the cat, the train, and the soup with score 0."""

    def scores(kind: Any, name: str, vector: list[float] = SOUP, **options: Any) -> list[tuple[str, float]]:
        query = kind("sleeping cats train", "text", vector, "vector", stopwords=None, **options, **SHOWN)
        return [(found["topic"], round(float(found[name]), 3)) for found in index.query(query)]

    by_text = scores(AggregateHybridQuery, "text_score", alpha=0)
    expect([(topic, score > 0) for topic, score in by_text], [("cat", True), ("train", True), ("soup", False)])
    expect(scores(AggregateHybridQuery, "hybrid_score", alpha=1, num_results=1), [("soup", 1)])
    nearby = scores(AggregateHybridQuery, "vector_similarity", filter_expression=NEAR_OSLO)
    expect(nearby, [("cat", 0.505), ("train", 0.505)])

    fused: dict[str, Any] = {"name": "fused", "yield_combined_score_as": "fused"}
    # This vector ranks the train, the soup and the cat. Each rank r adds 1 / (1 + r).
    by_rank: dict[str, Any] = {"combination_method": "RRF", "rrf_constant": 1, "vector": [0, 1, 0.5, 0], **fused}
    expect(scores(HybridQuery, **by_rank), [("train", 0.833), ("cat", 0.75), ("soup", 0.583)])
    outside = Geo("place") != GeoRadius(10.75, 59.91, 1, "km")
    expect(scores(HybridQuery, filter_expression=outside, **by_rank), [("train", 1), ("soup", 0.667)])
    expect(scores(HybridQuery, vector_search_method="KNN", num_results=1, **by_rank), [("train", 0.833)])
    linear: dict[str, Any] = {"combination_method": "LINEAR", "linear_alpha": 0.1, **fused}
    found = scores(HybridQuery, vector_search_method="RANGE", range_radius=0.5, **linear)
    expect(found, [("soup", 0.9), *((topic, round(0.1 * score, 3)) for topic, score in by_text[:2])])
    expect(scores(HybridQuery, "text_score", yield_text_score_as="text_score", vector=embed("cat"))[0], by_text[0])


def update(index: SearchIndex) -> None:
    """redisvl reads the matching keys from a cursor, here one per page, and then writes them."""
    result = index.update_by_filter(NEAR_OSLO, {"text": "closed today"}, batch_size=1)
    expect((result.matched, result.processed), (2, 2))
    closed = index.query(FilterQuery(Text("text") % "closed", sort_by="topic", **SHOWN))
    expect([found["topic"] for found in closed], ["cat", "train"])
    expect(index.update_by_filter(Text("text") % "sleeps", {"text": "awake"}).processed, 0)


for storage in ("hash", "json"):
    attributes = {"dims": DIMENSIONS, "algorithm": "hnsw", "distance_metric": "cosine", "datatype": "float32"}
    fields = [
        {"name": "topic", "type": "tag"},
        {"name": "text", "type": "text"},
        {"name": "place", "type": "geo"},
        {"name": "vector", "type": "vector", "attrs": attributes},
    ]
    schema = {"index": {"name": storage, "prefix": storage, "storage_type": storage}, "fields": fields}
    with SearchIndex.from_dict(schema, redis_url=sys.argv[1]) as places:
        places.create()
        vectors = [embed(text) if storage == "json" else array_to_buffer(embed(text), "float32") for text in TEXTS]
        records = zip(TOPICS, TEXTS, PLACES, vectors, strict=True)
        places.load([dict(zip(places.schema.field_names, each, strict=True)) for each in records], id_field="topic")
        filters(places)
        hybrid(places)
        with SearchIndex.from_existing(storage, redis_url=sys.argv[1]) as reopened:
            filters(reopened)
        update(places)
