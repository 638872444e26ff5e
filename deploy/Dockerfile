# One member of a cluster. Build it from the project's root: docker build -f deploy/Dockerfile -t kvstore .
# `make docker COMPILE_KVSTORE=0` builds it with the plain build.
#
# On a machine that reaches Debian's mirrors and conda-forge but no image registry, run `make docker-base` as root while
# Docker is running. It builds the base images with debootstrap and micromamba, which must be installed, and fetches the wheels.
# This then needs no package index: docker build -f deploy/Dockerfile --build-arg PIP_NO_INDEX=1 -t kvstore .
FROM python:3.14 AS build
ARG PIP_NO_INDEX
WORKDIR /src
# The lock includes the s3 extra.
# Both folders of the wheels are given as patterns, because COPY fails if a folder that it names is missing.
COPY requirements.lock tools/compile-requirements.lock buil[d]/wheel[s] ./
# The tools that compile are in a folder of their own, which does not become part of the image.
RUN python -m venv /opt/kvstore && \
    install="/opt/kvstore/bin/pip install --no-cache-dir --find-links . --no-deps --require-hashes" && \
    $install -r requirements.lock && \
    $install -r compile-requirements.lock --no-compile --target /opt/mypyc
COPY pyproject.toml setup.py LICENSE README.md ./
COPY tools/compiler.py tools/
COPY raft raft
COPY kvstore kvstore
COPY proto proto
# With --build-arg COMPILE_KVSTORE=0, the image has the plain build.
ARG COMPILE_KVSTORE=1
# Without PYTHONSAFEPATH, mypy ignores the first entry of sys.path, which in pip's build is the folder with the stubs.
RUN PYTHONSAFEPATH=1 PYTHONPATH=/opt/mypyc \
    /opt/kvstore/bin/pip install --no-cache-dir --no-deps --no-build-isolation . && \
    /opt/kvstore/bin/pip uninstall --yes --quiet setuptools pip

FROM python:3.14-slim
COPY --from=build /opt/kvstore /opt/kvstore
# A new volume takes the owner of the folder that it is mounted on. A user that OpenShift chooses is in the group root.
RUN useradd --system --uid 10001 --user-group --home-dir /var/lib/kvstore --create-home kvstore && \
    install -d -o kvstore -g root -m 0770 /var/lib/kvstore && \
    install -d -o kvstore -g kvstore -m 0700 /mnt/backups /mnt/key
# The entry point leaves root's credentials for `docker exec CONTAINER kvctl` in the volume.
ENV PATH=/opt/kvstore/bin:$PATH XDG_CONFIG_HOME=/var/lib/kvstore/.config
# Kubernetes' runAsNonRoot refuses a user name.
USER 10001
WORKDIR /var/lib/kvstore
VOLUME /var/lib/kvstore
EXPOSE 2379 2380
# This requests /health of process 1, so a healthy member can reach a majority. It needs no login.
# The check finds the port in the member's flags, variables and settings file, and prefers one without TLS. If the port
# requires a client certificate, it presents the member's own, or that of KVCTL_CERT and KVCTL_KEY. With --rpc=grpcio and no
# HTTP port, it runs `kvctl endpoint health`, which needs a login if authentication is on.
HEALTHCHECK --interval=10s --timeout=10s --start-period=30s CMD ["python", "-m", "kvstore.cli.health", "1"]
# Defaults for a single member. KVSTORE_* variables override ETCD_*; flags in a CMD would override both.
# The entry point drops the three URLs if the member has a cluster key.
# The peer address is IPv4 because localhost also resolves to ::1, which a container without IPv6 cannot listen on.
ENV ETCD_DATA_DIR=/var/lib/kvstore/data \
    ETCD_LISTEN_PEER_URLS=http://127.0.0.1:2380 \
    ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379 \
    ETCD_ADVERTISE_CLIENT_URLS=http://localhost:2379
# This provides a cluster key, and then becomes `kvstore serve`, which must receive SIGTERM to hand over its leadership.
ENTRYPOINT ["python", "-m", "kvstore.cli.container"]
