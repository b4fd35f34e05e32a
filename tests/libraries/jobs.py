"""Typical workloads of Python libraries: `python jobs.py NAME PORT...`.

Each function connects in the library's usual way, starts its workers, and returns a step that is run repeatedly.
Handling of broken connections is left to each library's defaults, or to the settings in docs/reference/libraries.md.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

WAIT_S = 15
PAUSE_S = 0.1
Step = Callable[[int], object]

loop = asyncio.new_event_loop()


def wait(awaited: Coroutine[Any, Any, Any]) -> Any:
    return asyncio.run_coroutine_threadsafe(awaited, loop).result(WAIT_S)


def steps(step: Callable[[int], Coroutine[Any, Any, object]]) -> Step:
    return lambda number: wait(step(number))


def tell(text: str) -> None:
    """Prints one line with a single write."""
    sys.stdout.write(text.replace("\n", " ") + "\n")
    sys.stdout.flush()


def supervise(work: Callable[[], Awaitable[Any]]) -> None:
    """Restarts a worker whenever it exits, like a service manager."""

    async def run() -> None:
        while True:
            try:
                await work()
            except Exception as error:  # noqa: BLE001 - whatever ended it
                tell(f"worker ended: {type(error).__name__}: {error}")
            await asyncio.sleep(PAUSE_S)

    asyncio.run_coroutine_threadsafe(run(), loop)


def double(number: int) -> int:
    return 2 * number


def add_up(numbers: list[int]) -> int:
    return sum(numbers)


# --- queues


def arq(port: int) -> Step:
    from arq import create_pool
    from arq.connections import RedisSettings
    from arq.worker import Worker, func

    settings = RedisSettings(port=port)
    pool = wait(create_pool(settings))

    async def job(_: dict[str, object], number: int) -> int:
        return double(number)

    async def step(number: int) -> None:
        queued = await pool.enqueue_job("job", number, _defer_by=0.1)
        assert queued is not None, "it was not queued"
        assert await queued.result(timeout=WAIT_S, poll_delay=0.1) == double(number)

    supervise(lambda: Worker([func(job, name="job")], redis_settings=settings, handle_signals=False).async_run())
    return steps(step)


def celery(port: int) -> Step:
    return celery_at(f"redis://127.0.0.1:{port}/2")


def celery_sentinel(*ports: int) -> Step:
    return celery_at(";".join(f"sentinel://127.0.0.1:{port}/2" for port in ports), master_name="mymaster")


def celery_app(url: str, transport_options: dict[str, object]) -> Any:
    from celery import Celery

    app = Celery("jobs", broker=url, backend=url, set_as_current=True)
    app.conf.update(broker_transport_options=transport_options, result_backend_transport_options=transport_options)
    # By default, a worker exits on an error reply such as CLUSTERDOWN, which a master that is cut off gives.
    app.conf.broker_channel_error_retry = bool(transport_options)
    app.task(double, name="double")
    app.task(add_up, name="add_up")

    @app.task(name="flaky", bind=True, max_retries=3)
    def flaky(self: Any) -> int:
        if self.request.retries < 1:
            raise self.retry(countdown=0.1)
        return 7

    return app


def celery_worker(url: str, transport_options: dict[str, object]) -> None:
    """Returns when the worker exits, which it may do if its connection breaks while it acknowledges a task."""

    def exit_with_parent() -> None:
        multiprocessing.parent_process().join()
        os._exit(0)

    threading.Thread(target=exit_with_parent, daemon=True).start()
    command = "--quiet worker --pool threads --concurrency 2 --without-heartbeat --without-mingle --without-gossip"
    celery_app(url, transport_options).worker_main(command.split())


def celery_at(url: str, **transport_options: object) -> Step:
    from celery import chord

    tasks = celery_app(url, transport_options).tasks
    task, total, flaky = tasks["double"], tasks["add_up"], tasks["flaky"]

    def step(number: int) -> None:
        assert task.delay(number).get(timeout=WAIT_S) == double(number)
        assert chord((task.s(each) for each in range(5)), total.s())().get(timeout=WAIT_S) == 20
        assert flaky.delay().get(timeout=WAIT_S) == 7

    def work() -> None:
        """Each worker gets a new process, because one that is restarted in the same process can hang."""
        worker = multiprocessing.get_context("spawn").Process(target=celery_worker, args=(url, transport_options))
        worker.start()
        worker.join()
        tell("worker ended")

    supervise(lambda: asyncio.to_thread(work))
    return step


def dramatiq(port: int) -> Step:
    import dramatiq
    from dramatiq.brokers.redis import RedisBroker
    from dramatiq.results import Results
    from dramatiq.results.backends import RedisBackend

    broker = RedisBroker(port=port)
    broker.add_middleware(Results(backend=RedisBackend(port=port, socket_timeout=2 * WAIT_S)))
    dramatiq.set_broker(broker)
    task = dramatiq.actor(double, store_results=True)
    dramatiq.Worker(broker, worker_threads=2).start()

    def step(number: int) -> None:
        sent = [task.send(number), task.send_with_options(args=(7,), delay=100)]
        assert [each.get_result(block=True, timeout=WAIT_S * 1000) for each in sent] == [double(number), 14]

    return step


def huey(port: int) -> Step:
    from huey import RedisHuey

    queue = RedisHuey("jobs", host="127.0.0.1", port=port, db=3)
    task = queue.task()(double)
    queue.create_consumer(workers=2, periodic=False, scheduler_interval=1).start()

    def step(number: int) -> None:
        assert task(number).get(blocking=True, timeout=WAIT_S) == double(number)
        assert task.schedule((5,), delay=0.5).get(blocking=True, timeout=WAIT_S) == 10

    return step


def rq(port: int) -> Step:
    from redis import Redis
    from rq import Queue, SimpleWorker
    from rq.timeouts import TimerDeathPenalty

    class Worker(SimpleWorker):
        death_penalty_class = TimerDeathPenalty

        def _install_signal_handlers(self) -> None:
            """Does nothing, because signal handlers cannot be installed in a thread."""

    queue = Queue(connection=Redis(port=port))

    async def work() -> None:
        await asyncio.to_thread(Worker([queue], connection=Redis(port=port)).work, logging_level="ERROR")

    def step(number: int) -> None:
        job = queue.enqueue("jobs.double", number)
        until = time.monotonic() + WAIT_S
        while job.return_value(refresh=True) is None and time.monotonic() < until:
            time.sleep(PAUSE_S)
        assert job.return_value() == double(number)

    supervise(work)
    return step


def taskiq(port: int, kind: str = "ListQueueBroker") -> Step:
    import taskiq_redis
    from taskiq.api import run_receiver_task

    url = f"redis://127.0.0.1:{port}"
    results = taskiq_redis.RedisAsyncResultBackend(redis_url=url)
    broker = getattr(taskiq_redis, kind)(url=url, queue_name=kind).with_result_backend(results)

    @broker.task(task_name="double")
    async def task(number: int) -> int:
        return double(number)

    async def step(number: int) -> None:
        assert (await (await task.kiq(number)).wait_result(timeout=WAIT_S)).return_value == double(number)

    wait(broker.startup())
    supervise(lambda: run_receiver_task(broker))
    return steps(step)


def taskiq_streams(port: int) -> Step:
    return taskiq(port, "RedisStreamBroker")


# --- messages


def channels(
    port: int, kind: str = "core.RedisChannelLayer", joined: Callable[[str], Awaitable[None]] | None = None
) -> Step:
    """`joined` waits until the first member of the named group can receive messages."""
    from importlib import import_module

    module, name = kind.split(".")
    layer = getattr(import_module(f"channels_redis.{module}"), name)(hosts=[("127.0.0.1", port)])

    async def step(number: int) -> None:
        group, channel = f"group{number}", await layer.new_channel()
        await layer.group_add(group, channel)
        if joined is not None:
            await joined(group)
        await layer.group_send(group, {"type": "text", "value": number})
        assert (await asyncio.wait_for(layer.receive(channel), 10))["value"] == number
        await layer.group_discard(group, channel)

    return steps(step)


def channels_pubsub(port: int) -> Step:
    """The layer does not wait for the reply to SUBSCRIBE, so a PUBLISH on its other connection could overtake it."""
    from redis.asyncio import Redis

    client = Redis(port=port)

    async def subscribed(group: str) -> None:
        async with asyncio.timeout(3):
            while not await client.pubsub_channels(f"asgi__group__{group}"):  # noqa: ASYNC110 - the layer has no event
                await asyncio.sleep(PAUSE_S)

    return channels(port, "pubsub.RedisPubSubChannelLayer", subscribed)


# --- caches and sessions


def cashews(port: int) -> Step:
    from cashews import Cache

    cache = Cache()
    cache.setup(f"redis://127.0.0.1:{port}/1", suppress=False)

    async def step(number: int) -> None:
        @cache(ttl="10s", key="double:{number}")
        async def cached(number: int) -> int:
            return double(number)

        assert [await cached(number), await cached(number)] == [double(number)] * 2
        async with cache.lock("lock", expire=2):
            assert await cache.incr("count") > 0
        assert f"double:{number}" in [key async for key in cache.scan("double:*")]
        await cache.delete_match("double:*")

    return steps(step)


def django_redis(port: int) -> Step:
    from django.conf import settings
    from django.core.cache import cache

    settings.configure(
        CACHES={"default": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": f"redis://127.0.0.1:{port}/4"}}
    )

    def step(number: int) -> None:
        cache.set_many({"a": number, "b": [number]}, timeout=100)
        assert cache.get_many(["a", "b"]) == {"a": number, "b": [number]}
        assert cache.incr("a") == number + 1
        with cache.lock("lock", timeout=10):
            assert cache.ttl("a") > 0
        assert cache.delete_pattern("*") >= 2

    return step


def dogpile(port: int) -> Step:
    from dogpile.cache import make_region

    arguments = {"port": port, "distributed_lock": True, "lock_timeout": 10}
    region = make_region().configure("dogpile.cache.redis", arguments=arguments)

    def step(number: int) -> None:
        made = [region.get_or_create(f"double:{number}", lambda: double(number)) for _ in range(2)]
        assert made == [double(number)] * 2
        region.delete(f"double:{number}")

    return step


def flask_session(port: int) -> Step:
    from flask import Flask, session
    from flask_session import Session
    from redis import Redis

    app = Flask("jobs")
    app.config.update(SESSION_TYPE="redis", SESSION_REDIS=Redis(port=port), PROPAGATE_EXCEPTIONS=True)
    Session(app)

    @app.route("/")
    def visit() -> str:
        session["visits"] = session.get("visits", 0) + 1
        return str(session["visits"])

    def step(_: int) -> None:
        client = app.test_client()
        assert [client.get("/").text for _ in range(3)] == ["1", "2", "3"]

    return step


# --- locks and limits


def redis_py(port: int) -> Step:
    from redis import Redis

    mine, other = Redis(port=port), Redis(port=port)

    def step(number: int) -> None:
        lock = mine.lock(f"lock:{number}", timeout=10)
        assert lock.acquire()
        assert not other.lock(f"lock:{number}", timeout=10).acquire(blocking=False)
        lock.extend(10)
        lock.release()
        with mine.pipeline() as pipeline:
            assert pipeline.set("a", number).incr("a").execute() == [True, number + 1]

    return step


def redis_py_cluster(port: int) -> Step:
    """Connects to the cluster view at `port`, from which the client discovers the other nodes."""
    from redis.cluster import RedisCluster

    client = RedisCluster("127.0.0.1", port)

    def step(number: int) -> None:
        assert client.set(f"key:{number}", number)
        assert client.get(f"key:{number}") == str(number).encode()

    return step


def redlock(port: int) -> Step:
    from redlock import Redlock

    manager = Redlock([{"host": "127.0.0.1", "port": port}])

    def step(number: int) -> None:
        held = manager.lock(f"redlock:{number}", 60_000)
        assert held
        assert not Redlock(manager.servers, retry_count=1).lock(f"redlock:{number}", 1000)
        manager.unlock(held)

    return step


def python_redis_lock(port: int) -> Step:
    from redis import Redis
    from redis_lock import Lock

    client = Redis(port=port)

    def step(number: int) -> None:
        with Lock(client, f"job:{number}", expire=10, auto_renewal=True):
            assert not Lock(client, f"job:{number}", expire=10).acquire(blocking=False)

    return step


def limits(port: int) -> Step:
    from limits import parse
    from limits.storage import RedisStorage
    from limits.strategies import FixedWindowRateLimiter, MovingWindowRateLimiter, SlidingWindowCounterRateLimiter

    storage = RedisStorage(f"redis://127.0.0.1:{port}")
    limiters = [FixedWindowRateLimiter, MovingWindowRateLimiter, SlidingWindowCounterRateLimiter]

    def step(number: int) -> None:
        for limiter in limiters:
            hits = [limiter(storage).hit(parse("2/hour"), limiter.__name__, str(number)) for _ in range(3)]
            assert hits == [True, True, False], (limiter, hits)

    return step


# --- Python data structures backed by Redis


def pottery(port: int) -> Step:
    from pottery import RedisDeque, RedisDict, Redlock
    from redis import Redis

    client = Redis(port=port)

    def step(number: int) -> None:
        with Redlock(key="pottery", masters={client}, auto_release_time=10):
            kept = RedisDict({"number": number}, redis=client, key=f"dict:{number}")
            assert kept == {"number": number}
            jobs = RedisDeque([1, number], redis=client, key=f"deque:{number}")
            assert jobs.pop() == number

    return step


def walrus(port: int) -> Step:
    from walrus import Database, IntegerField, Model, TextField

    database = Database(port=port)

    class User(Model):
        __database__ = database
        name = TextField(primary_key=True)
        age = IntegerField(index=True)

    def step(number: int) -> None:
        User.create(name=f"user {number}", age=number)
        assert [user.name for user in User.query(User.age == number)] == [f"user {number}"]
        with database.lock("walrus", ttl=10_000):
            database.List("jobs").append(number)
            assert int(database.List("jobs").popright()) == number
        User.load(f"user {number}").delete()

    return step


JOBS: dict[str, Callable[[int], Step]] = {
    job.__name__: job
    for job in (
        arq, cashews, celery, channels, channels_pubsub, django_redis, dogpile, dramatiq, flask_session, huey, limits,
        pottery, python_redis_lock, redis_py, redis_py_cluster, redlock, rq, taskiq, taskiq_streams, walrus,
    )
}  # fmt: skip


SENTINEL_JOBS: dict[str, Callable[..., Step]] = {"celery_sentinel": celery_sentinel}
"""The workloads that take the Sentinel ports of all nodes instead of one data port."""


def main(jobs: dict[str, Callable[..., Step]], name: str, *ports: str) -> None:
    threading.Thread(target=loop.run_forever, daemon=True).start()
    step = jobs[name](*map(int, ports))
    number = 0
    while True:
        number += 1
        try:
            step(number)
            tell("done")
        except Exception as error:  # noqa: BLE001 - what the library's user gets
            tell(f"{type(error).__name__}: {error}")
        time.sleep(PAUSE_S)


if __name__ == "__main__":
    main(JOBS | SENTINEL_JOBS, *sys.argv[1:])
