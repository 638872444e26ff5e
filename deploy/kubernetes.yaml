# Written by `make manifests` from chart/ 653b69f579866c87
---
# Source: kvstore/templates/network.yaml
# Only members may connect to a peer port. Without TLS, anyone who reaches it can act as a member.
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
# Source: kvstore/templates/key.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: kvstore-key
  labels:
    app.kubernetes.io/name: kvstore
    app.kubernetes.io/instance: kvstore
automountServiceAccountToken: false
---
# Source: kvstore/templates/fewer.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: kvstore-replicas
  labels:
    app.kubernetes.io/name: kvstore
    app.kubernetes.io/instance: kvstore
data:
  replicas: "3"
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
  resources: {requests: {storage: 70Gi}}
---
# Source: kvstore/templates/key.yaml
# Kubernetes cannot limit `create` to one name. The job can read, change and delete nothing.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: kvstore-key
  labels:
    app.kubernetes.io/name: kvstore
    app.kubernetes.io/instance: kvstore
rules:
  - {apiGroups: [""], resources: [secrets], verbs: [create]}
---
# Source: kvstore/templates/key.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: kvstore-key
  labels:
    app.kubernetes.io/name: kvstore
    app.kubernetes.io/instance: kvstore
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: kvstore-key}
subjects:
  - {kind: ServiceAccount, name: kvstore-key}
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
    # chart's hook checks this once, before an upgrade or a rollback.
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
      enableServiceLinks: false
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
          image: kvstore:0.8.0
          imagePullPolicy: IfNotPresent
          command: [sh, -ec]
          args:
            - |
              # A key would lock out the clients of a cluster that ran without one, so the volume records that it has had the chart's key.
              data=${KVSTORE_DATA_DIR:-$ETCD_DATA_DIR}
              if [ -e "$data/member.json" ] && [ ! -e "$data.has-key" ]; then
                echo "This volume has the data of a release that ran without the chart's own cluster key. If that had no TLS, set the" \
                  "value insecure=true, and otherwise its clusterKeySecret or tls.issuer. Then delete the pods that are not ready." >&2
                exit 2
              fi
              touch "$data.has-key"
              kvstore key credentials /etc/kvstore-key/key root /etc/kvstore-root --days 3650
              # A removed member can never start on its data again, so a pod that is still wanted joins as a new member.
              data=${KVSTORE_DATA_DIR:-$ETCD_DATA_DIR}
              started=${TMPDIR:-/tmp}/started # lasts as long as the pod
              if [ -e "$data/removed" ]; then
                if [ -e "$started" ]; then # a scale-down removes the member first and deletes its pod next
                  echo "This member was removed. It joins again in two minutes, unless its pod is deleted."
                  trap 'exit 0' TERM
                  sleep 120 &
                  wait
                fi
                echo "Moving the removed member's data to $data.removed, and joining as a new member."
                rm -rf "$data.removed"
                mv "$data" "$data.removed"
              fi
              # The cluster goes on without this pod, so it must not bootstrap another one with other pods that were removed.
              [ ! -e "$data.removed" ] || unset KVSTORE_BOOTSTRAP_EXPECT
              touch "$started"
              exec kvstore serve
          env:
            - name: KVSTORE_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: KVSTORE_ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
            - name: KVSTORE_JOIN
              value: kvstore-0.kvstore-peers.default.svc:2380,kvstore-1.kvstore-peers.default.svc:2380,kvstore-2.kvstore-peers.default.svc:2380
            - name: KVSTORE_BOOTSTRAP_EXPECT
              value: "3"
            - name: KVSTORE_INITIAL_CLUSTER_TOKEN
              value: kvstore.default
            - name: KVSTORE_LISTEN_PEER_URLS
              value: https://0.0.0.0:2380
            - name: KVSTORE_INITIAL_ADVERTISE_PEER_URLS
              value: https://$(KVSTORE_NAME).kvstore-peers.default.svc:2380
            - name: KVSTORE_LISTEN_CLIENT_URLS
              value: https://0.0.0.0:2379
            - name: KVSTORE_ADVERTISE_CLIENT_URLS
              value: https://$(KVSTORE_NAME).kvstore-peers.default.svc:2379
            - name: KVSTORE_LISTEN_METRICS_URLS
              value: http://0.0.0.0:2381
            - name: KVSTORE_CLUSTER_KEY
              value: /etc/kvstore-key/key
            - name: KVSTORE_TLS_SAN
              value: kvstore,kvstore.default,kvstore.default.svc
            - name: KVSTORE_URL
              value: kvstores://127.0.0.1?credentials=/etc/kvstore-root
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
            - {name: cluster-key, mountPath: /etc/kvstore-key}
            - {name: root, mountPath: /etc/kvstore-root}
      volumes:
        - {name: tmp, emptyDir: {}}
        - {name: cluster-key, secret: {secretName: kvstore-key, defaultMode: 288}} # 0440
        - {name: root, emptyDir: {medium: Memory}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 10Gi}}

---
# Source: kvstore/templates/backup.yaml
# A WaitForFirstConsumer storage class binds a claim only when a pod mounts it, and `helm --wait` waits for that.
apiVersion: batch/v1
kind: Job
metadata:
  name: kvstore-bind-d4d16f
  labels:
    app.kubernetes.io/name: kvstore
    app.kubernetes.io/instance: kvstore
spec:
  template:
    metadata:
      labels:
        app.kubernetes.io/name: kvstore
        app.kubernetes.io/instance: kvstore
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: bind
          image: kvstore:0.8.0
          imagePullPolicy: IfNotPresent
          command: ["true"]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts: [{name: backup, mountPath: /backup}]
      volumes:
        - {name: backup, persistentVolumeClaim: {claimName: kvstore-backup}}
---
# Source: kvstore/templates/key.yaml
apiVersion: batch/v1
kind: Job
metadata:
  name: kvstore-key-eaeb0c
  labels:
    app.kubernetes.io/name: kvstore
    app.kubernetes.io/instance: kvstore
spec:
  template:
    metadata:
      labels:
        app.kubernetes.io/name: kvstore
        app.kubernetes.io/instance: kvstore
        app.kubernetes.io/component: key
    spec:
      restartPolicy: Never
      serviceAccountName: kvstore-key
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: key
          image: kvstore:0.8.0
          imagePullPolicy: IfNotPresent
          env:
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
          command:
            - python
            - -c
            - |
              """Creates the Secret with the cluster key, unless it exists. Arguments: RELEASE NAMESPACE MEMBER..."""
              
              import base64
              import json
              import socket
              import ssl
              import sys
              from http import HTTPStatus
              from http.client import HTTPSConnection
              from pathlib import Path
              
              from kvstore.member.cluster_key import new_cluster_key
              
              ACCOUNT = Path("/etc/kvstore-account")
              TIMEOUT_SECONDS = 10
              
              
              def create(secret, namespace, query=""):
                  """Return False if the Secret exists."""
                  tls = ssl.create_default_context(cafile=ACCOUNT / "ca.crt")
                  connection = HTTPSConnection("kubernetes.default.svc", timeout=TIMEOUT_SECONDS, context=tls)
                  headers = {"Authorization": f"Bearer {(ACCOUNT / 'token').read_text()}", "Content-Type": "application/json"}
                  connection.request("POST", f"/api/v1/namespaces/{namespace}/secrets{query}", json.dumps(secret), headers)
                  response = connection.getresponse()
                  if response.status not in (HTTPStatus.CREATED, HTTPStatus.CONFLICT):
                      sys.exit(f"The Secret cannot be created: {response.status} {response.read().decode()}")
                  return response.status == HTTPStatus.CREATED
              
              
              def is_running(member):
                  try:
                      socket.create_connection((member, 2379), TIMEOUT_SECONDS).close()
                  except OSError:
                      return False
                  return True
              
              
              def main(release, namespace, *members):
                  name = f"{release}-key"
                  labels = {"app.kubernetes.io/name": "kvstore", "app.kubernetes.io/instance": release}
                  secret = {"metadata": {"name": name, "labels": labels}}
                  # A dry run tells whether the Secret exists, so this job needs no permission to read it.
                  if create(secret, namespace, "?dryRun=All"):
                      # No pod starts without the Secret. So one that runs has another key or none, and a new key would split them.
                      if running := next(filter(is_running, members), None):
                          sys.exit(
                              f"The Secret {name} is missing, but {running} is running, so no key is created. If the members run "
                              "without TLS, set the value insecure=true. Otherwise see docs/operations/kubernetes.md#the-cluster-key"
                          )
                      if create(secret | {"data": {"key": base64.b64encode(new_cluster_key()).decode()}}, namespace):
                          print(f"Created the Secret {name}.")
                          return
                  print(f"The Secret {name} exists, and stays as it is.")
              
              
              if __name__ == "__main__":
                  main(*sys.argv[1:])
          args:
            - kvstore
            - $(NAMESPACE)
            - kvstore-0.kvstore-peers.default.svc
            - kvstore-1.kvstore-peers.default.svc
            - kvstore-2.kvstore-peers.default.svc
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts: [{name: account, mountPath: /etc/kvstore-account}]
      volumes:
        - name: account
          projected:
            sources:
              - serviceAccountToken: {path: token, expirationSeconds: 600}
              - configMap: {name: kube-root-ca.crt}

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
      activeDeadlineSeconds: 21600 # a job that hangs would prevent all later ones
      template:
        metadata:
          labels:
            app.kubernetes.io/name: kvstore
            app.kubernetes.io/instance: kvstore
            app.kubernetes.io/component: backup
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            runAsGroup: 10001
            fsGroup: 10001
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: backup
              image: kvstore:0.8.0
              imagePullPolicy: IfNotPresent
              env:
                - name: KVCTL_ENDPOINTS
                  value: https://kvstore.default.svc:2379?credentials=/etc/kvstore-root
              workingDir: /backup
              command: [sh, -ec]
              args:
                - |
                  kvstore key credentials /etc/kvstore-key/key root /etc/kvstore-root --days 3650
                  exec 9>.lock
                  flock 9 # a job that was started by hand may run beside the scheduled one
                  rm -f kvstore-*.part kvstore-*.unverified # left by a job that failed
                  file=kvstore-$(date -u +%Y-%m-%dT%H-%M-%SZ).db
                  kvctl backup create $file.unverified
                  kvctl backup verify $file.unverified
                  mv $file.unverified $file
                  sync .
                  python - $file 30 <<'END'
                  """Deletes old backups in the working directory, after the backup NEW has been verified. Arguments: NEW KEEP."""
                  
                  import json
                  import os
                  import re
                  import shutil
                  import subprocess
                  import sys
                  
                  RESERVE_BYTES = 64 << 20  # that kvctl leaves free
                  GROWTH = 1.5  # of the store until the next backup
                  
                  
                  def continues(newer, older):
                      """A cluster that restarted empty has the same ID, but another timeline. Backups of version 0.2.0 name none."""
                      return (
                          newer["cluster_id"] == older["cluster_id"]
                          and all(newer[counter] >= older[counter] for counter in ("term", "index", "revision"))
                          and older.get("timeline", "") in ("", newer.get("timeline"))
                      )
                  
                  
                  def of_same_cluster(backups, new):
                      """Return the backup `new` and the earlier ones of its cluster, newest first."""
                      found = []
                      for one in sorted(backups, key=lambda one: one["file"], reverse=True):
                          if not re.fullmatch(r"kvstore-[\dT-]+Z\.db", one["file"]) or not one.get("is_current"):
                              continue
                          if not found:
                              found = [one] if one["file"] == new else []
                          elif continues(found[-1], one):
                              found.append(one)
                          else:
                              break
                      return found
                  
                  
                  def expired(backups, new, keep, free):
                      """Return the names of the files to delete, each with the reason."""
                      own = of_same_cluster(backups, new)
                      last_of_day = {}  # these stay, so that repeated jobs do not push out earlier days
                      for one in own:
                          last_of_day.setdefault(one["file"].partition("T")[0], one)
                      daily = list(last_of_day.values())[:keep]
                      doomed = {one["file"]: "it has expired" for one in own[keep:] if one not in daily}
                      free += sum(one["size"] for one in own if one["file"] in doomed)
                      # A job deletes nothing before it has succeeded, so this one must leave room for the next.
                      for one in [one for one in own[::-1] if one not in daily] + daily[:1:-1]:
                          if one["file"] not in doomed and free < GROWTH * own[0]["store_size"] + RESERVE_BYTES:
                              doomed[one["file"]] = "the volume is too small for backup.keep; raise backup.size"
                              free += one["size"]
                      return doomed
                  
                  
                  if __name__ == "__main__":
                      listing = json.loads(subprocess.check_output(["kvctl", "backup", "list", "-w", "json"]))
                      listing = [one | {"file": os.path.basename(one["file"])} for one in listing]
                      for name, reason in expired(listing, sys.argv[1], int(sys.argv[2]), shutil.disk_usage(".").free).items():
                          print(f"Deleting {name}, because {reason}.")
                          os.remove(name)
                  END
                  kvctl backup list
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: backup, mountPath: /backup}
                - {name: cluster-key, mountPath: /etc/kvstore-key}
                - {name: root, mountPath: /etc/kvstore-root}
          volumes:
            - {name: backup, persistentVolumeClaim: {claimName: kvstore-backup}}
            - {name: cluster-key, secret: {secretName: kvstore-key, defaultMode: 288}} # 0440
            - {name: root, emptyDir: {medium: Memory}}
