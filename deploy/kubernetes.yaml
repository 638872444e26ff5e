# Written by `make manifests` from chart/ b70519c231f05116
---
# Source: kvstore/templates/network.yaml
# Anyone who reaches a peer port can act as a member, so only members may connect to it.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: kvstore
  labels:
    app.kubernetes.io/name: kvstore
    app.kubernetes.io/instance: kvstore
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: kvstore
      app.kubernetes.io/instance: kvstore
      app.kubernetes.io/component: member
  ingress:
    - ports: [{port: client}, {port: metrics}]
    - ports: [{port: peer}]
      from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: kvstore
              app.kubernetes.io/instance: kvstore
              app.kubernetes.io/component: member

---
# Source: kvstore/templates/network.yaml
# Evicts one member at a time, so that draining nodes keeps the quorum.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kvstore
  labels:
    app.kubernetes.io/name: kvstore
    app.kubernetes.io/instance: kvstore
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: kvstore
      app.kubernetes.io/instance: kvstore
      app.kubernetes.io/component: member
---
# Source: kvstore/templates/backup.yaml
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: kvstore-backup
  labels:
    app.kubernetes.io/name: kvstore
    app.kubernetes.io/instance: kvstore
  annotations: {helm.sh/resource-policy: keep} # backups outlive the release
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 10Gi}}
---
# Source: kvstore/templates/network.yaml
# Routes clients to any member that is ready.
apiVersion: v1
kind: Service
metadata:
  name: kvstore
  labels:
    app.kubernetes.io/name: kvstore
    app.kubernetes.io/instance: kvstore
spec:
  selector:
    app.kubernetes.io/name: kvstore
    app.kubernetes.io/instance: kvstore
    app.kubernetes.io/component: member
  ports:
    - {name: client, port: 2379, targetPort: client}
---
# Source: kvstore/templates/network.yaml
# Gives each member a DNS name even before it is ready, because members need each other to become ready.
apiVersion: v1
kind: Service
metadata:
  name: kvstore-peers
  labels:
    app.kubernetes.io/name: kvstore
    app.kubernetes.io/instance: kvstore
    app.kubernetes.io/component: member
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: kvstore
    app.kubernetes.io/instance: kvstore
    app.kubernetes.io/component: member
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: peer, port: 2380, targetPort: peer}
    - {name: metrics, port: 2381, targetPort: metrics}
---
# Source: kvstore/templates/members.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kvstore
  labels:
    app.kubernetes.io/name: kvstore
    app.kubernetes.io/instance: kvstore
    app.kubernetes.io/component: member
spec:
  serviceName: kvstore-peers
  replicas: 3
  selector:
    matchLabels:
      app.kubernetes.io/name: kvstore
      app.kubernetes.io/instance: kvstore
      app.kubernetes.io/component: member
  podManagementPolicy: Parallel # a member is ready only with a quorum, so pods must not wait for each other to start
  updateStrategy:
    type: RollingUpdate
    # With the feature gate MaxUnavailableStatefulSet, no pod is restarted while any other is down. Without it, the
    # chart's pre-upgrade hook checks this once.
    rollingUpdate: {maxUnavailable: 1}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: kvstore
        app.kubernetes.io/instance: kvstore
        app.kubernetes.io/component: member
    spec:
      terminationGracePeriodSeconds: 30
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: kvstore
              app.kubernetes.io/instance: kvstore
              app.kubernetes.io/component: member
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: kvstore
              app.kubernetes.io/instance: kvstore
              app.kubernetes.io/component: member
      containers:
        - name: kvstore
          image: kvstore:0.2.0
          imagePullPolicy: IfNotPresent
          env:
            - name: KVSTORE_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: KVSTORE_ZONE # empty if Kubernetes does not copy this label from nodes to pods
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            - name: KVSTORE_JOIN
              value: kvstore-0.kvstore-peers.default.svc:2380,kvstore-1.kvstore-peers.default.svc:2380,kvstore-2.kvstore-peers.default.svc:2380
            - {name: KVSTORE_BOOTSTRAP_EXPECT, value: "3"}
            - {name: KVSTORE_INITIAL_CLUSTER_TOKEN, value: kvstore.default}
            - {name: KVSTORE_LISTEN_PEER_URLS, value: "http://0.0.0.0:2380"}
            - {name: KVSTORE_INITIAL_ADVERTISE_PEER_URLS, value: "http://$(KVSTORE_NAME).kvstore-peers.default.svc:2380"}
            - {name: KVSTORE_LISTEN_CLIENT_URLS, value: "http://0.0.0.0:2379"}
            - {name: KVSTORE_ADVERTISE_CLIENT_URLS, value: "http://$(KVSTORE_NAME).kvstore-peers.default.svc:2379"}
            - {name: KVSTORE_LISTEN_METRICS_URLS, value: "http://0.0.0.0:2381"}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          startupProbe: # allows an hour, because a new member waits for the others and copies their data
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 5
            failureThreshold: 720
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            timeoutSeconds: 10
          resources:
            limits:
              memory: 2Gi
            requests:
              cpu: 500m
              memory: 512Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/kvstore}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: tmp, emptyDir: {}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 10Gi}}

---
# Source: kvstore/templates/backup.yaml
apiVersion: batch/v1
kind: CronJob
metadata:
  name: kvstore-backup
  labels:
    app.kubernetes.io/name: kvstore
    app.kubernetes.io/instance: kvstore
spec:
  schedule: "0 3 * * *"
  concurrencyPolicy: Forbid
  startingDeadlineSeconds: 3600
  jobTemplate:
    spec:
      backoffLimit: 3
      template:
        metadata:
          labels:
            app.kubernetes.io/name: kvstore
            app.kubernetes.io/instance: kvstore
            app.kubernetes.io/component: backup
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            runAsGroup: 10001
            fsGroup: 10001
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: backup
              image: kvstore:0.2.0
              imagePullPolicy: IfNotPresent
              env:
                - name: KVCTL_ENDPOINTS
                  value: http://kvstore.default.svc:2379
              workingDir: /backup
              command: [sh, -ec]
              args:
                - |
                  file=kvstore-$(date -u +%Y-%m-%dT%H-%M-%SZ).db
                  rm -f kvstore-*.db.part # left by a job that was killed
                  kvctl backup create $file
                  kvctl backup verify $file || { rm $file; exit 1; }
                  ls kvstore-*.db | head -n -30 | xargs -r rm --
                  kvctl backup list
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: backup, mountPath: /backup}
          volumes:
            - {name: backup, persistentVolumeClaim: {claimName: kvstore-backup}}
