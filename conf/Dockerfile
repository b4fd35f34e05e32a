# One respkv node. From the root of the repository:
#
#   docker build -f conf/Dockerfile -t respkv .
#   docker run --rm -p 127.0.0.1:6379:6379 -v respkv:/data respkv
#   redis-cli ping
#
# This serves the clients of this machine, and containers on the same network. Docker alone decides who else gets in: with
# `-p 6379:6379` everybody who reaches this machine, whatever its firewall says. So give a password then:
#
#   docker run --rm -p 6379:6379 -e RESPKV_REQUIREPASS=... -v respkv:/data respkv
#
# Options are variables (`-e RESPKV_MAXMEMORY=1gb`) or flags (`respkv server --port 7000`). With a configuration file of
# yours, `respkv server --config FILE`, clients from outside need a password unless it says `protected-mode = "no"`.
#
# Clients of a Redis Cluster use port 7379. Publish it under the same number; if clients reach the container by another
# address than its own, as through `-p`, tell them by RESPKV_CLUSTER_ANNOUNCE_IP.
#
# The node runs as user 6379. A directory of the host in the place of the volume must belong to that user
# (`install -d -o 6379 DIR`), or to the one that `--user` names. Nothing but /data is written: `--read-only` works.
FROM python:3.13-slim AS build
WORKDIR /src
COPY pyproject.toml README.md LICENSE ./
COPY respkv ./respkv
RUN python -m venv /opt/respkv && /opt/respkv/bin/pip install --no-cache-dir .

FROM python:3.13-slim
# Of group root, as which `--user 1000` and platforms that choose the user run it.
RUN useradd --system --uid 6379 --home-dir /data respkv && install -d -o respkv -g root -m 0770 /data
COPY --from=build /opt/respkv /opt/respkv
COPY conf/image.toml /etc/respkv/respkv.toml
USER 6379
WORKDIR /data
VOLUME /data
EXPOSE 6379 7379 16379
ENV RESPKV_CONFIG=/etc/respkv/respkv.toml RESPKV_DIR=/data RESPKV_BIND="* -::*" RESPKV_LOG_FORMAT=json PYTHONUNBUFFERED=1
STOPSIGNAL SIGTERM
# Requests /readyz on the client port: healthy means that the node can serve. With an orchestrator that restarts
# containers, probe /healthz for liveness instead: a restart does not help a node that has lost its majority.
HEALTHCHECK --interval=10s --timeout=5s --start-period=20s CMD ["/opt/respkv/bin/python", "-m", "respkv.health"]
ENTRYPOINT ["/opt/respkv/bin/respkv"]
CMD ["server"]
