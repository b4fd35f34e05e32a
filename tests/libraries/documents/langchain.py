"""langchain-redis: the vector store, the caches and the chat history."""

from functools import partial
from typing import Any

from documents.support import TEXTS, TOPICS, Blocking, Ledger, embed, embed_all, expect, url
from jobs import Step
from langchain_core.embeddings import Embeddings
from langchain_core.outputs import Generation
from langchain_redis import RedisCache, RedisChatMessageHistory, RedisSemanticCache, RedisVectorStore
from redisvl.query.filter import Num, Tag


class Topics(Embeddings):
    def embed_documents(self, texts: list[str]) -> list[list[float]]:
        return embed_all(texts)

    def embed_query(self, text: str) -> list[float]:
        return embed(text)


def retrieve(store: Any, owner: str) -> None:
    ids, mine = [f"{owner}-{topic}" for topic in TOPICS], Tag("owner") == owner
    store.add_texts(TEXTS, [{"owner": owner, "year": year} for year in (2001, 2002, 2003)], keys=ids)
    ((found, distance),) = store.similarity_search_with_score("some soup", k=1, filter=mine)
    expect((found.page_content, found.metadata["owner"], round(distance, 3)), (TEXTS[2], owner, 0))
    retriever = store.as_retriever(search_kwargs={"filter": mine & (Num("year") < 2002)})
    expect([each.page_content for each in retriever.invoke("some soup")], TEXTS[:1])
    expect(store.max_marginal_relevance_search("a cat", k=2, filter=mine)[0].page_content, TEXTS[0])
    expect([each.page_content for each in store.get_by_ids(ids)], TEXTS)
    store.delete(ids)
    expect(store.similarity_search("some soup", filter=mine), [])


def cache_answers(cache: Any, model: str, prompt: str) -> None:
    cache.update("about a cat", model, [Generation(text="purr")])
    expect([generation.text for generation in cache.lookup(prompt, model)], ["purr"])
    expect(cache.lookup("about a train", model), None)
    cache.clear()
    expect(cache.lookup(prompt, model), None)


def chat(history: Any) -> None:
    history.add_user_message("where are the trains?")
    history.add_ai_message("at the station")
    expect([message.type for message in history.messages], ["human", "ai"])
    expect([found["content"] for found in history.search_messages("station")], ["at the station"])
    history.clear()
    expect(history.messages, [])


def start(port: int) -> Step:
    schema = [{"name": "owner", "type": "tag"}, {"name": "year", "type": "numeric"}]
    stores = [
        RedisVectorStore(Topics(), redis_url=url(port), index_name=kind, storage_type=kind, metadata_schema=schema)
        for kind in ("hash", "json")
    ]
    exact = RedisCache(url(port), ttl=600, prefix="exact")
    semantic = RedisSemanticCache(Topics(), url(port), name="similar", prefix="similar")
    # The history reads FT.INFO's reply as a list, which it is only in RESP2.
    history = partial(RedisChatMessageHistory, redis_url=url(port), protocol=2)
    kept = history("ledger")
    ledger = Ledger(lambda number: kept.add_user_message(str(number)), lambda: [each.content for each in kept.messages])

    def step(number: int) -> None:
        ledger.extend(number)
        name = f"user{number}"
        for store in stores:
            retrieve(store, name)
        reopened = RedisVectorStore.from_existing_index("hash", Topics(), redis_url=url(port))
        expect(reopened.index.schema.fields, stores[0].index.schema.fields)
        cache_answers(exact, name, "about a cat")
        cache_answers(semantic, name, "my cat")
        cache_answers(Blocking(semantic), name, "my cat")
        chat(history(name, ttl=600))

    return step
