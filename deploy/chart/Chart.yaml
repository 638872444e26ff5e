apiVersion: v2
name: kvstore
description: A Raft-replicated key-value store that speaks etcd's v3 API
version: 0.8.0
appVersion: 0.8.0
kubeVersion: ">=1.27.0-0"
