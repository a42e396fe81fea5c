# Build from the repository root:
#
#   docker build -f scripts/deploy/Dockerfile -t baftd .
#   docker build -f scripts/deploy/Dockerfile -t baftd-torch --build-arg EXTRAS=object,torch .

ARG BASE=debian:bookworm-slim

FROM ${BASE} AS base
# Debian removes superseded versions, so they are not pinned.
# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates python3 tini \
    && rm -rf /var/lib/apt/lists/*

FROM base AS build
# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install -y --no-install-recommends gcc libc6-dev libxxhash-dev python3-dev python3-venv \
    && rm -rf /var/lib/apt/lists/*
WORKDIR /src
COPY . .
ARG EXTRAS=object
# For example, an index with a CPU-only PyTorch.
ARG PIP_EXTRA_INDEX_URL
# The C extensions are optional for pip, so import them to make sure that they were built.
RUN python3 -m venv /opt/baftd \
    && /opt/baftd/bin/pip install --no-cache-dir --constraint scripts/constraints.txt ".[${EXTRAS}]" \
    && /opt/baftd/bin/python -I -c "import baft_client._engine, baftd._digest"

FROM base
# The UID is below 1000 because systemd-logind on the host deletes the shared memory of ordinary users at logout.
RUN groupadd --system --gid 741 baftd \
    && useradd --system --uid 741 --gid 741 --home-dir /var/lib/baftd --shell /usr/sbin/nologin baftd \
    && install -d -o baftd -g baftd -m 700 /run/baftd /var/lib/baftd /checkpoints
COPY --from=build /opt/baftd /opt/baftd
COPY scripts/examples/distributed_torch.py scripts/examples/numpy_job.py /opt/baftd/examples/
ENV PATH=/opt/baftd/bin:$PATH \
    BAFTD_RUN_DIR=/run/baftd/run \
    BAFTD_STATE_DIR=/var/lib/baftd
USER 741:741
WORKDIR /var/lib/baftd
# Control, shard data and HTTP
EXPOSE 7411 7412 7413
ENTRYPOINT ["tini", "--", "baftd"]
CMD ["start", "--foreground"]
