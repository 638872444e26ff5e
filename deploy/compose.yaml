# Three members:    docker compose -f deploy/compose.yaml up --build
# Five members:     docker compose -f deploy/compose.yaml --env-file deploy/five.env up --build
# Add one later:    docker compose -f deploy/compose.yaml up new
# Check the status: docker compose -f deploy/compose.yaml exec m1 kvctl endpoint status --cluster -w table
# Connect as root:  docker compose -f deploy/compose.yaml cp m1:/var/lib/kvstore/root ~
#                   export KVSTORE_URL="kvstores://127.0.0.1:2379,127.0.0.1:22379,127.0.0.1:32379?credentials=$HOME/root"
#
# The fourth and fifth member have the ports 42379 and 52379, and `new` has 62379.
#
# The first start creates a cluster key in the volume `key`. With KVSTORE_INSECURE=true in the environment of
# `docker compose`, the members have neither TLS nor logins. Do not change that after the first start.
#
# The container of a removed member stays idle and unhealthy. Delete it, and then its volume:
#                   docker compose -f deploy/compose.yaml rm --stop m3
# With `docker run --restart`, Docker instead restarts a removed member until you stop the container.

x-member: &member
  image: kvstore
  build:
    context: ..
    dockerfile: deploy/Dockerfile
  restart: unless-stopped
  stop_grace_period: 30s
  # Docker would restart a removed member for ever, and `restart: on-failure` would start no member after a reboot.
  # So the container of a removed member stays idle. The URLs are ETCD_ variables, so that KVSTORE_ ones override them.
  entrypoint:
    - sh
    - -c
    - |
      case $$KVSTORE_INSECURE in [tT1]*) scheme=http ;; *) scheme=https ;; esac
      export ETCD_LISTEN_PEER_URLS=$$scheme://0.0.0.0:2380 ETCD_INITIAL_ADVERTISE_PEER_URLS=$$scheme://$$KVSTORE_NAME:2380
      export ETCD_ADVERTISE_CLIENT_URLS=$$scheme://$$KVSTORE_NAME:2379
      [ -e "$${KVSTORE_DATA_DIR:-$$ETCD_DATA_DIR}/removed" ] || exec python -m kvstore.cli.container "$$@"
      trap 'exit 0' TERM INT
      echo "this member was removed from the cluster; delete its container and its volume" >&2
      sleep infinity & wait
    - sh

x-cluster: &cluster
  SHARED_CLUSTER_KEY: /mnt/key/cluster.key
  KVSTORE_INSECURE: ${KVSTORE_INSECURE:-}
  KVSTORE_JOIN: m1:2380,m2:2380,m3:2380 # these three bootstrap the cluster, and the others join it
  KVSTORE_BOOTSTRAP_EXPECT: "3"
  KVSTORE_INITIAL_CLUSTER_TOKEN: compose

services:
  m1:
    <<: *member
    environment:
      <<: *cluster
      KVSTORE_NAME: m1
    ports: ["127.0.0.1:2379:2379"]
    volumes: ["m1:/var/lib/kvstore", "key:/mnt/key"]
  m2:
    <<: *member
    environment:
      <<: *cluster
      KVSTORE_NAME: m2
    ports: ["127.0.0.1:22379:2379"]
    volumes: ["m2:/var/lib/kvstore", "key:/mnt/key"]
  m3:
    <<: *member
    environment:
      <<: *cluster
      KVSTORE_NAME: m3
    ports: ["127.0.0.1:32379:2379"]
    volumes: ["m3:/var/lib/kvstore", "key:/mnt/key"]
  m4:
    <<: *member
    profiles: [five]
    environment:
      <<: *cluster
      KVSTORE_NAME: m4
    ports: ["127.0.0.1:42379:2379"]
    volumes: ["m4:/var/lib/kvstore", "key:/mnt/key"]
  m5:
    <<: *member
    profiles: [five]
    environment:
      <<: *cluster
      KVSTORE_NAME: m5
    ports: ["127.0.0.1:52379:2379"]
    volumes: ["m5:/var/lib/kvstore", "key:/mnt/key"]
  new:
    <<: *member
    profiles: [new]
    environment:
      <<: *cluster
      KVSTORE_NAME: new
    ports: ["127.0.0.1:62379:2379"]
    volumes: ["new:/var/lib/kvstore", "key:/mnt/key"]

volumes:
  key:
  new:
  m1:
  m2:
  m3:
  m4:
  m5:
