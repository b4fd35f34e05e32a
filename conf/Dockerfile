# One respkv node. From the root of the repository:
#
#   docker build -f conf/Dockerfile -t respkv .
#   docker run --rm --stop-timeout 30 -p 127.0.0.1:6379:6379 -e RESPKV_REQUIREPASS=PASSWORD -v respkv:/data respkv
#   RESPKVCLI_AUTH=PASSWORD respkv shell PING    # or redis-cli -a PASSWORD ping
#
# RESPKV_REQUIREPASS_FILE=/run/secrets/NAME reads the password from a Docker secret instead. Without a password, the node
# refuses clients outside the container and is unhealthy. `-e RESPKV_PROTECTED_MODE=no` admits all who can reach it: with
# `-p 6379:6379`, that is everyone who can reach this machine, regardless of its firewall.
#
# Set options with variables (`-e RESPKV_MAXMEMORY=1gb`), flags (`respkv server --port 7000`) or your own file
# (`respkv server --config FILE`).
#
# Redis Cluster clients use port 7379. Publish it under the same number. If clients reach the container at an address
# other than its own, as with `-p`, announce that address with RESPKV_CLUSTER_ANNOUNCE_IP.
#
# The node runs as user 6379. A host directory mounted instead of the volume must belong to that user
# (`install -d -o 6379 DIR`) or to the one given with `--user`. Only /data is written, so `--read-only` works.
FROM python:3.13-slim AS build
WORKDIR /src
COPY pyproject.toml README.md LICENSE ./
COPY respkv ./respkv
COPY conf ./conf
# The lock file pins the dependencies to the tested versions. As a constraint, it installs no test tools.
COPY tests/requirements.txt ./tests/
COPY .ci/pysyncobj ./.ci/
RUN sh .ci/pysyncobj python wheels
RUN python -m venv /opt/respkv && /opt/respkv/bin/pip install --no-cache-dir --find-links wheels -c tests/requirements.txt '.[rocksdb,s3,search]'

FROM python:3.13-slim
# /data belongs to group root, because `--user 1000` and platforms that assign a user id run with that group.
RUN useradd --system --uid 6379 --home-dir /data respkv && install -d -o respkv -g root -m 0770 /data
COPY --from=build /opt/respkv /opt/respkv
COPY conf/image.toml /etc/respkv/respkv.toml
# COPY keeps the mode that the file has in the checkout, which may be private.
RUN chmod 644 /etc/respkv/respkv.toml
USER 6379
WORKDIR /data
VOLUME /data
EXPOSE 6379 7379 16379
ENV RESPKV_CONFIG=/etc/respkv/respkv.toml RESPKV_DIR=/data RESPKV_BIND="* -::*" RESPKV_LOG_FORMAT=json PYTHONUNBUFFERED=1
STOPSIGNAL SIGTERM
# Requests /readyz on the client port: healthy means that the node can serve. With an orchestrator that restarts
# containers, probe /healthz for liveness instead: a restart does not help a node that has lost its majority.
# The start period ends with the first success. It is long because loading much data and catching up can take hours.
HEALTHCHECK --interval=10s --timeout=5s --start-period=24h CMD ["/opt/respkv/bin/python", "-m", "respkv.health"]
ENTRYPOINT ["/opt/respkv/bin/respkv"]
CMD ["server"]
