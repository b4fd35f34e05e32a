"""redisvl's indexes and queries: synchronous on hashes with FLAT vectors, and asynchronous on JSON with HNSW."""

from typing import Any

from documents.support import DIMENSIONS, LEDGER_MAX, TEXTS, TOPICS, Blocking, Ledger, embed, expect, url
from jobs import Step
from redis.commands.search import reducers
from redisvl.index import AsyncSearchIndex, SearchIndex
from redisvl.query import (
    AggregateHybridQuery,
    AggregationQuery,
    CountQuery,
    FilterQuery,
    MultiVectorQuery,
    TextQuery,
    Vector,
    VectorQuery,
    VectorRangeQuery,
)
from redisvl.query.filter import Num, Tag, Text
from redisvl.redis.utils import array_to_buffer

SHOWN: dict[str, Any] = {"return_fields": ["topic"]}
NO_STOPWORDS: dict[str, Any] = {"stopwords": None}  # the default ones would be downloaded


def schema(name: str, storage: str, algorithm: str) -> dict[str, Any]:
    vector = {"dims": DIMENSIONS, "algorithm": algorithm, "distance_metric": "cosine", "datatype": "float32"}
    fields = [
        {"name": "topic", "type": "tag"},
        {"name": "rank", "type": "numeric", "attrs": {"sortable": True}},
        {"name": "text", "type": "text"},
        {"name": "vector", "type": "vector", "attrs": vector},
    ]
    return {"index": {"name": name, "prefix": f"{name}-", "storage_type": storage}, "fields": fields}


def search(index: Any) -> None:
    def topics(query: Any) -> list[str]:
        return [found["topic"] for found in index.query(query)]

    soup = embed("soup")
    expect(topics(VectorQuery(soup, "vector", num_results=1, **SHOWN)), ["soup"])
    expect(topics(VectorQuery(soup, "vector", filter_expression=Num("rank") < 1, **SHOWN)), ["cat"])
    expect(topics(VectorRangeQuery(embed("train"), "vector", distance_threshold=0.1, **SHOWN)), ["train"])
    expect(topics(FilterQuery(Tag("topic") != "cat", sort_by=("rank", "DESC"), **SHOWN)), ["soup", "train"])
    for condition in (Text("text") % "sle*", Text("text") == "cat sleeps"):
        expect(topics(FilterQuery(condition, **SHOWN)), ["cat"])
    expect(topics(TextQuery("leaving train", "text", **NO_STOPWORDS, **SHOWN)), ["train"])
    expect(index.query(CountQuery(Num("rank").between(1, 2))), 2)
    pages = index.paginate(FilterQuery(sort_by="rank", **SHOWN), page_size=2)
    expect([[found["topic"] for found in page] for page in pages], [["cat", "train"], ["soup"]])
    batch = index.batch_query([VectorQuery(embed(topic), "vector", num_results=1, **SHOWN) for topic in TOPICS])
    expect([found["topic"] for (found,) in batch], list(TOPICS))

    hybrid = AggregateHybridQuery("sleeping", "text", soup, "vector", alpha=0.9, **NO_STOPWORDS, **SHOWN)
    expect(topics(hybrid), ["soup", "cat", "train"])
    vectors = [Vector(vector=soup, field_name="vector"), Vector(vector=embed("cat"), field_name="vector", weight=2)]
    expect(topics(MultiVectorQuery(vectors, **SHOWN)), ["cat", "soup", "train"])
    totals = AggregationQuery("*").group_by([], reducers.count().alias("count"), reducers.sum("@rank").alias("sum"))
    expect(index.aggregate(totals).rows, [[b"count", b"3", b"sum", b"3"]])


def use(index: Any, vector_of: Any) -> None:
    """Takes an index from its creation to its removal."""
    index.create()
    records = [
        {"topic": topic, "rank": rank, "text": text, "vector": vector_of(text)}
        for rank, (topic, text) in enumerate(zip(TOPICS, TEXTS, strict=True))
    ]
    index.load(records, id_field="topic", ttl=600)
    expect((index.fetch("cat")["text"], int(index.info()["num_docs"])), (TEXTS[0], 3))
    search(index)
    expect((index.drop_by_filter(Tag("topic") == "cat").processed, index.query(CountQuery())), (1, 2))
    index.delete(drop=True)
    expect((index.exists(), bool(index.fetch("soup"))), (False, False))


def start(port: int) -> Step:
    kept = SearchIndex.from_dict(schema("ledger", "json", "hnsw"), redis_url=url(port))
    kept.create()
    everything = FilterQuery(Num("rank") > 0, return_fields=["rank"], num_results=LEDGER_MAX)
    ledger = Ledger(
        lambda number: kept.load([{"rank": number, "vector": embed("cat")}]),
        lambda: [found["rank"] for found in kept.query(everything)],
    )

    def step(number: int) -> None:
        ledger.extend(number)
        with SearchIndex.from_existing("ledger", redis_url=url(port)) as reopened:
            expect(reopened.schema.field_names, kept.schema.field_names)
        with SearchIndex.from_dict(schema(f"hashes{number}", "hash", "flat"), redis_url=url(port)) as index:
            use(index, lambda text: array_to_buffer(embed(text), "float32"))
        index = Blocking(AsyncSearchIndex.from_dict(schema(f"json{number}", "json", "hnsw"), redis_url=url(port)), "")
        use(index, embed)
        index.disconnect()

    return step
