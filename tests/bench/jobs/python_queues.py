"""The RQ and Celery workloads: `python python_queues.py rq|celery PORT CLIENTS`.

Each client is a thread that submits a job and waits for its result. The workers are processes that run one job at a
time and do not fork for it. The input and output are described in __init__.py.
"""

import json
import multiprocessing
import operator
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import version

HOST = "127.0.0.1"
WORKERS = 4
PAYLOAD = "x" * 64
RESULT_TIMEOUT_S = 30
RESULT_TTL_S = 60

Work = Callable[[], object]  # runs one worker until its process is killed
Submit = Callable[[], object]  # submits one job and returns its result


def rq(port: int, _clients: int) -> tuple[Work, Submit]:
    from redis import Redis
    from rq import Queue, SimpleWorker

    queue = Queue("bench", connection=Redis(HOST, port, socket_timeout=None))

    def work() -> None:
        SimpleWorker(["bench"], connection=Redis(HOST, port, socket_timeout=None)).work(logging_level="ERROR")

    def submit() -> object:
        job = queue.enqueue(operator.length_hint, PAYLOAD, result_ttl=RESULT_TTL_S)
        result = job.latest_result(timeout=RESULT_TIMEOUT_S)
        return result and result.return_value

    return work, submit


def celery(port: int, clients: int) -> tuple[Work, Submit]:
    from celery import Celery

    url = f"redis://{HOST}:{port}/0"
    app = Celery("bench", broker=url, backend=url)
    app.conf.update(broker_pool_limit=clients, result_expires=RESULT_TTL_S, worker_enable_remote_control=False)

    @app.task(name="length")
    def length(payload: str) -> int:
        return len(payload)

    def work() -> None:
        without = dict.fromkeys(("without_gossip", "without_mingle", "without_heartbeat"), True)
        app.Worker(pool="solo", concurrency=1, loglevel="ERROR", quiet=True, **without).start()

    return work, lambda: length.delay(PAYLOAD).get(timeout=RESULT_TIMEOUT_S)


def run(threads: ThreadPoolExecutor, submit: Submit, clients: int, seconds: float) -> list[float]:
    """Keeps every client busy for `seconds`, and returns the latency of each job in ms."""
    deadline = time.monotonic() + seconds

    def submit_jobs(_client: int) -> list[float]:
        latencies_ms: list[float] = []
        while not latencies_ms or time.monotonic() < deadline:
            began = time.monotonic()
            if (result := submit()) != len(PAYLOAD):
                raise RuntimeError(f"a job returned {result!r}, not {len(PAYLOAD)}")
            latencies_ms.append((time.monotonic() - began) * 1000)
        return latencies_ms

    return [latency for latencies in threads.map(submit_jobs, range(clients)) for latency in latencies]


def main(library: str, port: int, clients: int) -> None:
    work, submit = {"rq": rq, "celery": celery}[library](port, clients)
    workers = [multiprocessing.get_context("fork").Process(target=work) for _ in range(WORKERS)]
    for worker in workers:
        worker.start()
    try:
        print(version(library), flush=True)
        with ThreadPoolExecutor(clients) as threads:
            for seconds in sys.stdin:
                latencies_ms = run(threads, submit, clients, float(seconds))
                if not all(worker.is_alive() for worker in workers):
                    raise RuntimeError("a worker exited during the run")
                print(json.dumps(latencies_ms), flush=True)
    finally:
        for worker in workers:
            worker.kill()


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
