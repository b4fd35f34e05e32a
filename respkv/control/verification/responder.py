"""Computes the checksums of this node's replicas that shard leaders request, to detect replicas that differ.

All shards share one CPU budget: each call of `Responder.tick`, every 25 ms, works for one time slice of a few
milliseconds.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from respkv.control.verification.messages import ChecksumRequest, ChecksumResponse
from respkv.net.schema import Message
from respkv.shard.replica.checksum import ChecksumJob
from respkv.shard.replica.replica import Replica
from respkv.system.threads import Worker

BACKGROUND_SLICE_S: Final = 0.001  # per tick of 25 ms
ON_DEMAND_SLICE_S: Final = 0.005
CATCH_UP_S: Final = 10.0  # how long a replica may take to reach the requested index


@dataclass
class _Task:
    leader: str
    request: ChecksumRequest
    job: ChecksumJob
    deadline: float


class Responder:
    """Answers the latest checksum request from each shard's leader."""

    def __init__(
        self,
        replicas: Mapping[int, Replica],
        worker: Worker,
        send: Callable[[str, Message], object],
        now: Callable[[], float],
    ) -> None:
        self._replicas = replicas
        self._worker = worker
        self._send = send
        self._now = now
        self._tasks: dict[int, _Task] = {}  # by shard, in the order of their next slices
        self._responses: dict[int, ChecksumResponse] = {}  # the latest of each shard, for repeated requests

    def on_request(self, leader: str, request: ChecksumRequest) -> None:
        shard, version = request.shard, (request.term, request.number)
        response, task = self._responses.get(shard), self._tasks.get(shard)
        if response is not None and (response.term, response.number) == version:
            self._send(leader, response)
            return
        if task is not None:
            if version <= (task.request.term, task.request.number):
                return
            self._tasks.pop(shard).job.finish("the request was superseded")
        replica = self._replicas.get(shard)
        if replica is None:
            self._send(leader, ChecksumResponse(shard, *version, b"", 0, "it holds no replica"))
            return
        job = ChecksumJob(replica, request.index, range(request.first_bucket, request.end_bucket), self._worker)
        self._tasks[shard] = _Task(leader, request, job, self._now() + CATCH_UP_S)

    def tick(self) -> None:
        """Works on one checksum for one time slice, and responds for the checksums that are done or have failed."""
        has_run = False
        for shard, task in list(self._tasks.items()):
            job = task.job
            if self._replicas.get(shard) is not job.replica:
                job.finish("it holds no replica")
            job.poll()
            if job.checksum is None and self._now() >= task.deadline:
                job.finish("it lags too far behind the leader")
            if job.checksum is not None and not has_run:
                has_run = True
                job.advance(BACKGROUND_SLICE_S if task.request.is_background else ON_DEMAND_SLICE_S)
                self._tasks[shard] = self._tasks.pop(shard)
            if job.is_done:
                self._respond(self._tasks.pop(shard))

    def _respond(self, task: _Task) -> None:
        request, checksum = task.request, task.job.checksum
        value, keys = (b"", 0) if checksum is None else (checksum.value, checksum.keys)
        response = ChecksumResponse(request.shard, request.term, request.number, value, keys, task.job.problem)
        self._responses[request.shard] = response
        self._send(task.leader, response)
