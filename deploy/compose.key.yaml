# Adds a cluster key to compose.yaml, from the first start on. The containers read it through the group 10001:
#   kvstore key create ~/cluster.key && chmod 640 ~/cluster.key && sudo chgrp 10001 ~/cluster.key
#   CLUSTER_KEY=~/cluster.key docker compose -f deploy/compose.yaml -f deploy/compose.key.yaml up --build
#   kvstore key credentials ~/cluster.key root ~/root
#   kvctl --endpoints "kvstores://127.0.0.1?credentials=$HOME/root" member list

x-member: &member
  secrets: [cluster-key]
  group_add: ["10001"]

x-cluster: &cluster
  KVSTORE_CLUSTER_KEY: /run/secrets/cluster-key
  KVSTORE_LISTEN_CLIENT_URLS: https://0.0.0.0:2379
  KVSTORE_LISTEN_PEER_URLS: https://0.0.0.0:2380
  KVSTORE_INITIAL_CLUSTER: "" # the first three members bootstrap the cluster, and the others join it
  KVSTORE_JOIN: m1:2380,m2:2380,m3:2380
  KVSTORE_BOOTSTRAP_EXPECT: "3"

services:
  m1:
    <<: *member
    environment:
      <<: *cluster
      KVSTORE_INITIAL_ADVERTISE_PEER_URLS: https://m1:2380
      KVSTORE_ADVERTISE_CLIENT_URLS: https://m1:2379
  m2:
    <<: *member
    environment:
      <<: *cluster
      KVSTORE_INITIAL_ADVERTISE_PEER_URLS: https://m2:2380
      KVSTORE_ADVERTISE_CLIENT_URLS: https://m2:2379
  m3:
    <<: *member
    environment:
      <<: *cluster
      KVSTORE_INITIAL_ADVERTISE_PEER_URLS: https://m3:2380
      KVSTORE_ADVERTISE_CLIENT_URLS: https://m3:2379
  m4:
    <<: *member
    environment:
      <<: *cluster
      KVSTORE_INITIAL_ADVERTISE_PEER_URLS: https://m4:2380
      KVSTORE_ADVERTISE_CLIENT_URLS: https://m4:2379
  m5:
    <<: *member
    environment:
      <<: *cluster
      KVSTORE_INITIAL_ADVERTISE_PEER_URLS: https://m5:2380
      KVSTORE_ADVERTISE_CLIENT_URLS: https://m5:2379
  new:
    <<: *member
    environment:
      <<: *cluster
      KVSTORE_INITIAL_ADVERTISE_PEER_URLS: https://new:2380
      KVSTORE_ADVERTISE_CLIENT_URLS: https://new:2379

secrets:
  cluster-key:
    file: ${CLUSTER_KEY:?set it to the path of the cluster key}
