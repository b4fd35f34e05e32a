"""Clients, scripts and expected push messages for the scenarios about the order of pushes."""

from __future__ import annotations

from respkv.shard.cross_shard.messages import Outcome
from tests.sim.cluster import Sim

OUTCOME = Outcome.__struct_config__.tag
SET_AND_PUBLISH = "redis.call('SET', KEYS[1], 1) return redis.call('PUBLISH', 'news', 'script')"
PUBLISH_BETWEEN = "redis.call('SET', KEYS[1], 1) redis.call('PUBLISH', 'news', 'script') redis.call('SET', KEYS[2], 1)"


def tracking(sim: Sim, name: str, *keys: str, mode: str = "ON"):
    client = sim.connect(name)
    client.pipeline("HELLO 3", f"CLIENT TRACKING {mode}", *(f"GET {key}" for key in keys))
    return client


def subscribe(sim: Sim, name: str):
    subscriber = sim.connect(name)
    subscriber("SUBSCRIBE news")
    return subscriber


def invalidation(key: str) -> list:
    return [b"invalidate", [key.encode()]]


def message(text: str) -> list:
    return [b"message", b"news", text.encode()]


def is_silent(client, seconds: float) -> bool:
    """Unlike `Socket.wait`, it also notices what has arrived together with the last reply."""
    return not (client.has_reply or client.socket.wait(seconds))


def release_later(sim: Sim, hold) -> None:
    sim.run(0.1)
    hold.release()


def event(key: str) -> list:
    return [b"message", b"__keyevent@0__:set", key.encode()]


def atomically(kind: str, commands: list[str]) -> list:
    if kind == "MULTI":
        return ["MULTI", *commands, "EXEC"]
    calls = " ".join(f"redis.call{tuple(each.split())}" for each in commands)
    keys = [each.split()[1] for each in commands if each.startswith("SET")]
    return [["EVAL", calls, len(keys), *keys]]


def listen(sim: Sim, name: str, *keys: str):
    """Returns a client that has cached `keys`, and gets messages and events."""
    client = tracking(sim, name, *keys)
    client.send("SUBSCRIBE news __keyevent@0__:set")
    client.replies(2)
    return client
