"""redisvl's caches, message histories and router."""

from typing import Any

from documents.support import LEDGER_MAX, TEXTS, TOPICS, Ledger, embed, expect, url
from jobs import Step
from redisvl.extensions.cache.embeddings import EmbeddingsCache
from redisvl.extensions.cache.llm import SemanticCache
from redisvl.extensions.message_history import MessageHistory, SemanticMessageHistory
from redisvl.extensions.router import Route, SemanticRouter
from redisvl.query.filter import Tag
from redisvl.utils.vectorize import CustomVectorizer


def cache_answers(cache: Any, user: str) -> None:
    def responses(prompt: str) -> list[str]:
        return [hit["response"] for hit in cache.check(prompt, filter_expression=Tag("user") == user)]

    key = cache.store("about a cat", "purr", filters={"user": user})
    expect((responses("my cat"), responses("my train")), (["purr"], []))
    cache.update(key, response="meow")
    expect(responses("my cat"), ["meow"])
    cache.drop(keys=[key])
    expect(responses("my cat"), [])


def converse(recent: Any, relevant: Any, user: str) -> None:
    for history in (recent, relevant):
        for text in TEXTS:
            history.add_message({"role": "user", "content": text}, session_tag=user)
        expect(history.get_recent(top_k=2, as_text=True, session_tag=user), TEXTS[1:])
    expect(relevant.get_relevant("which train?", as_text=True, session_tag=user), [TEXTS[1]])
    for history in (recent, relevant):
        history.clear()
        expect(history.get_recent(session_tag=user), [])


def start(port: int) -> Step:
    options: dict[str, Any] = {"vectorizer": CustomVectorizer(embed), "redis_url": url(port)}
    cache = SemanticCache("answers", ttl=600, filterable_fields=[{"name": "user", "type": "tag"}], **options)
    embeddings = EmbeddingsCache("embeddings", ttl=600, redis_url=url(port))
    recent, relevant = MessageHistory("recent", redis_url=url(port)), SemanticMessageHistory("relevant", **options)
    routes = [Route(name=topic, references=[topic, text]) for topic, text in zip(TOPICS, TEXTS, strict=True)]
    router = SemanticRouter("router", routes, **options)
    kept = MessageHistory("kept", redis_url=url(port))
    ledger = Ledger(
        lambda number: kept.add_message({"role": "user", "content": str(number)}),
        lambda: kept.get_recent(top_k=LEDGER_MAX, as_text=True),
    )

    def step(number: int) -> None:
        ledger.extend(number)
        user = f"user-{number}"
        cache_answers(cache, user)
        embeddings.set(user, "topics", embed("cat"))
        expect(embeddings.get(user, "topics")["embedding"], embed("cat"))
        converse(recent, relevant, user)
        expect((router("more soup").name, router("the weather").name), ("soup", None))
        expect({match.name for match in router.route_many("a cat on a train", max_k=3)}, {"cat", "train"})
        expect(sorted(each["reference"] for each in router.get_route_references("cat")), ["cat", TEXTS[0]])

    return step
