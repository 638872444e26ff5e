# Three members:    docker compose -f deploy/compose.yaml up --build
# Five members:     docker compose -f deploy/compose.yaml --env-file deploy/five.env up --build
# Add one later:    docker compose -f deploy/compose.yaml up new
# Check the status: kvctl --endpoints 127.0.0.1:2379,127.0.0.1:22379,127.0.0.1:32379 endpoint status -w table
#
# The fourth and fifth member have the ports 42379 and 52379, and `new` has 62379.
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
  # So the container of a removed member stays idle.
  entrypoint:
    - sh
    - -c
    - |
      [ -e "$${KVSTORE_DATA_DIR:-$$ETCD_DATA_DIR}/removed" ] || exec kvstore serve "$$@"
      trap 'exit 0' TERM INT
      echo "this member was removed from the cluster; delete its container and its volume" >&2
      sleep infinity & wait
    - sh

x-cluster: &cluster
  KVSTORE_INITIAL_CLUSTER: ${MEMBERS:-m1=http://m1:2380,m2=http://m2:2380,m3=http://m3:2380}
  KVSTORE_INITIAL_CLUSTER_TOKEN: compose
  KVSTORE_LISTEN_PEER_URLS: http://0.0.0.0:2380

services:
  m1:
    <<: *member
    environment:
      <<: *cluster
      KVSTORE_NAME: m1
      KVSTORE_INITIAL_ADVERTISE_PEER_URLS: http://m1:2380
      KVSTORE_ADVERTISE_CLIENT_URLS: http://m1:2379
    ports: ["127.0.0.1:2379:2379"]
    volumes: ["m1:/var/lib/kvstore"]
  m2:
    <<: *member
    environment:
      <<: *cluster
      KVSTORE_NAME: m2
      KVSTORE_INITIAL_ADVERTISE_PEER_URLS: http://m2:2380
      KVSTORE_ADVERTISE_CLIENT_URLS: http://m2:2379
    ports: ["127.0.0.1:22379:2379"]
    volumes: ["m2:/var/lib/kvstore"]
  m3:
    <<: *member
    environment:
      <<: *cluster
      KVSTORE_NAME: m3
      KVSTORE_INITIAL_ADVERTISE_PEER_URLS: http://m3:2380
      KVSTORE_ADVERTISE_CLIENT_URLS: http://m3:2379
    ports: ["127.0.0.1:32379:2379"]
    volumes: ["m3:/var/lib/kvstore"]
  m4:
    <<: *member
    profiles: [five]
    environment:
      <<: *cluster
      KVSTORE_NAME: m4
      KVSTORE_INITIAL_ADVERTISE_PEER_URLS: http://m4:2380
      KVSTORE_ADVERTISE_CLIENT_URLS: http://m4:2379
    ports: ["127.0.0.1:42379:2379"]
    volumes: ["m4:/var/lib/kvstore"]
  m5:
    <<: *member
    profiles: [five]
    environment:
      <<: *cluster
      KVSTORE_NAME: m5
      KVSTORE_INITIAL_ADVERTISE_PEER_URLS: http://m5:2380
      KVSTORE_ADVERTISE_CLIENT_URLS: http://m5:2379
    ports: ["127.0.0.1:52379:2379"]
    volumes: ["m5:/var/lib/kvstore"]
  new:
    <<: *member
    profiles: [new]
    environment:
      KVSTORE_JOIN: m1:2380,m2:2380,m3:2380
      KVSTORE_LISTEN_PEER_URLS: http://0.0.0.0:2380
      KVSTORE_NAME: new
      KVSTORE_INITIAL_ADVERTISE_PEER_URLS: http://new:2380
      KVSTORE_ADVERTISE_CLIENT_URLS: http://new:2379
    ports: ["127.0.0.1:62379:2379"]
    volumes: ["new:/var/lib/kvstore"]

volumes:
  new:
  m1:
  m2:
  m3:
  m4:
  m5:
