"""LangGraph's checkpointers: full and shallow, each synchronous and asynchronous."""

import operator
from typing import Annotated, Any, TypedDict

from documents.support import Blocking, Ledger, expect, on_loop, url
from jobs import Step
from langgraph.checkpoint.redis import RedisSaver
from langgraph.checkpoint.redis.aio import AsyncRedisSaver
from langgraph.checkpoint.redis.ashallow import AsyncShallowRedisSaver
from langgraph.checkpoint.redis.shallow import ShallowRedisSaver
from langgraph.graph import START, StateGraph
from langgraph.types import Command, interrupt
from redis import Redis

TTL = {"default_ttl": 60, "refresh_on_read": True}  # minutes


class State(TypedDict):
    log: Annotated[list[str], operator.add]


def approval_graph(saver: Any) -> Any:
    """Drafts, and then waits for a person's answer. Meanwhile the result of `check` is a pending write."""
    graph = StateGraph(State)
    graph.add_node("draft", lambda _: {"log": ["draft"]})
    graph.add_node("check", lambda _: {"log": ["checked"]})
    graph.add_node("approve", lambda _: {"log": [interrupt("send it?")]})
    graph.add_edge(START, "draft").add_edge("draft", "approve").add_edge("draft", "check")
    return graph.compile(checkpointer=saver)


def config_of(thread: str) -> Any:
    return {"configurable": {"thread_id": thread}}


def interrupt_and_resume(saver: Any, graph: Any, thread: str) -> None:
    config = config_of(thread)
    # By default a checkpoint is saved while the next nodes run, and the library may then overwrite its `has_writes`.
    graph.invoke({"log": ["start"]}, config, durability="sync")
    expect(graph.get_state(config).next, ("approve",))
    expect(("log", ["checked"]) in [write[1:] for write in saver.get_tuple(config).pending_writes], True)
    expect(graph.invoke(Command(resume="yes"), config), {"log": ["start", "draft", "yes", "checked"]})


def travel_in_time(saver: Any, graph: Any, thread: str) -> None:
    config = config_of(thread)
    history = list(graph.get_state_history(config))
    expect([state.metadata["step"] for state in history], [2, 1, 0, -1])
    expect([each.metadata["step"] for each in saver.list(config, filter={"source": "loop"}, limit=2)], [2, 1])
    expect([each.config for each in saver.list(config, filter={"step": 0})], [history[2].config])
    fork = graph.update_state(history[2].config, {"log": ["edited"]}, as_node="draft")
    expect(graph.get_state(fork).values, {"log": ["start", "edited"]})
    saver.prune([thread], keep_last=1)
    expect([each.config for each in saver.list(config)], [fork])


def start(port: int) -> Step:
    client, variants = Redis.from_url(url(port)), []
    for name, kind in (("full", RedisSaver), ("shallow", ShallowRedisSaver)):
        saver = kind(url(port), ttl=TTL)
        saver.setup()
        variants.append((name, saver, approval_graph(saver)))
    for name, kind in (("full", AsyncRedisSaver), ("shallow", AsyncShallowRedisSaver)):
        saver = on_loop(lambda kind=kind: kind(url(port), ttl=TTL))
        Blocking(saver).setup()
        variants.append((name, Blocking(saver), Blocking(approval_graph(saver))))

    _, full, graph_of_full = variants[0]
    ledger = Ledger(
        lambda number: graph_of_full.update_state(config_of("ledger"), {"log": [str(number)]}, as_node="check"),
        lambda: [each.checkpoint["channel_values"]["log"][-1] for each in full.list(config_of("ledger"))],
    )

    def step(number: int) -> None:
        ledger.extend(number)
        name, saver, graph = variants[number % len(variants)]  # each sends over a hundred commands
        thread = f"thread-{number}"
        interrupt_and_resume(saver, graph, thread)
        expect({client.ttl(key) > 600 for key in client.keys(f"checkpoint:{thread}:*")}, {True})
        if name == "full":
            travel_in_time(saver, graph, thread)
        else:
            expect([each.metadata["step"] for each in saver.list(config_of(thread))], [2])
        saver.delete_thread(thread)
        expect((saver.get_tuple(config_of(thread)), list(saver.list(config_of(thread)))), (None, []))

    return step
