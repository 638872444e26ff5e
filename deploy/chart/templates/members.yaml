{{- $name := .Release.Name }}
{{- $peers := printf "%s-peers.%s.svc" $name .Release.Namespace }}
{{- $scheme := include "kvstore.scheme" . }}
{{- $initialMembers := min 3 .Values.replicas | int }}
{{- if and .Values.restore (ne (int .Values.replicas) 1) }}
{{- fail "set replicas to 1 to restore a backup; the other members join afterwards" }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "kvstore.member" . | nindent 4 }}
spec:
  serviceName: {{ $name }}-peers
  replicas: {{ .Values.replicas }}
  selector:
    matchLabels: {{- include "kvstore.member" . | nindent 6 }}
  podManagementPolicy: Parallel # a member is ready only with a quorum, so pods must not wait for each other to start
  updateStrategy:
    type: RollingUpdate
    # With the feature gate MaxUnavailableStatefulSet, no pod is restarted while any other is down. Without it, the
    # chart's hook checks this once, before an upgrade or a rollback.
    rollingUpdate: {maxUnavailable: 1}
  template:
    metadata:
      labels: {{- include "kvstore.member" . | nindent 8 }}
    spec:
      terminationGracePeriodSeconds: 30
      {{- include "kvstore.pod" . | nindent 6 }}
      topologySpreadConstraints:
        {{- range $key, $when := dict "kubernetes.io/hostname" "DoNotSchedule" "topology.kubernetes.io/zone" "ScheduleAnyway" }}
        - maxSkew: 1
          topologyKey: {{ $key }}
          whenUnsatisfiable: {{ $when }}
          labelSelector:
            matchLabels: {{- include "kvstore.member" $ | nindent 14 }}
        {{- end }}
      containers:
        - name: kvstore
          image: {{ include "kvstore.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [sh, -ec]
          args:
            - | {{- .Files.Get "scripts/member.sh" | trim | nindent 14 }}
          env: {{- if .Values.restore }} &env{{ end }}
            - name: KVSTORE_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: KVSTORE_ZONE # empty if Kubernetes does not copy this label from nodes to pods
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            - name: KVSTORE_JOIN
              value: {{ range $n := until $initialMembers }}{{ if $n }},{{ end }}{{ $name }}-{{ $n }}.{{ $peers }}:2380{{ end }}
            - {name: KVSTORE_BOOTSTRAP_EXPECT, value: {{ $initialMembers | quote }}}
            - {name: KVSTORE_INITIAL_CLUSTER_TOKEN, value: {{ $name }}.{{ .Release.Namespace }}}
            - {name: KVSTORE_LISTEN_PEER_URLS, value: "{{ $scheme }}://0.0.0.0:2380"}
            - {name: KVSTORE_INITIAL_ADVERTISE_PEER_URLS, value: "{{ $scheme }}://$(KVSTORE_NAME).{{ $peers }}:2380"}
            - {name: KVSTORE_LISTEN_CLIENT_URLS, value: "{{ $scheme }}://0.0.0.0:2379"}
            - {name: KVSTORE_ADVERTISE_CLIENT_URLS, value: "{{ $scheme }}://$(KVSTORE_NAME).{{ $peers }}:2379"}
            - {name: KVSTORE_LISTEN_METRICS_URLS, value: "http://0.0.0.0:2381"}
            {{- if .Values.tls.issuer }}
            - {name: KVSTORE_CERT_FILE, value: /etc/kvstore/tls.crt}
            - {name: KVSTORE_KEY_FILE, value: /etc/kvstore/tls.key}
            {{- if .Values.tls.clientCertificates }}
            - {name: KVSTORE_CLIENT_CERT_AUTH, value: "true"}
            - {name: KVSTORE_TRUSTED_CA_FILE, value: /etc/kvstore/ca.crt}
            {{- end }}
            - {name: KVSTORE_PEER_CERT_FILE, value: /etc/kvstore/tls.crt}
            - {name: KVSTORE_PEER_KEY_FILE, value: /etc/kvstore/tls.key}
            - {name: KVSTORE_PEER_TRUSTED_CA_FILE, value: /etc/kvstore/ca.crt}
            - {name: KVSTORE_PEER_CLIENT_CERT_AUTH, value: "true"}
            # The issuer may sign other certificates too, so peers must have this name. Pod addresses change, so they
            # are not verified.
            - {name: KVSTORE_PEER_CERT_ALLOWED_HOSTNAME, value: {{ $peers }}}
            - {name: KVSTORE_PEER_SKIP_CLIENT_SAN_VERIFICATION, value: "true"}
            {{- end }}
            {{- if (.Values.serviceAccounts).issuer }}
            - {name: KVSTORE_OIDC_ISSUER_URL, value: {{ .Values.serviceAccounts.issuer | quote }}}
            - {name: KVSTORE_OIDC_AUDIENCE, value: {{ .Values.serviceAccounts.audience | default "kvstore" | quote }}}
            - {name: KVSTORE_OIDC_JWKS_URL, value: "https://kubernetes.default.svc/openid/v1/jwks"}
            - {name: KVSTORE_OIDC_CA_FILE, value: /etc/kvstore-issuer/ca.crt}
            - {name: KVSTORE_OIDC_DISCOVERY_TOKEN_FILE, value: /etc/kvstore-issuer/token}
            {{- end }}
            {{- range $key, $value := .Values.settings }}
            - {name: KVSTORE_{{ $key | upper | replace "-" "_" }}, value: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }}}
            {{- end }}
          {{- with .Values.secret }}
          envFrom: [{secretRef: {name: {{ . }}}}]
          {{- end }}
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
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext: {{- include "kvstore.containerSecurity" . | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/kvstore}
            - {name: tmp, mountPath: /tmp}
            {{- if .Values.backup.keySecret }}
            - {name: backup-key, mountPath: /etc/kvstore-backup}
            {{- end }}
            {{- if .Values.tls.issuer }}
            - {name: certificate, mountPath: /etc/kvstore}
            {{- end }}
            {{- if (.Values.serviceAccounts).issuer }}
            - {name: issuer, mountPath: /etc/kvstore-issuer}
            {{- end }}
      {{- if .Values.restore }}
      initContainers:
        - name: restore
          image: {{ include "kvstore.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          env: *env
          command: [sh, -ec]
          args:
            - |
              {{- if .Values.backup.keySecret }}
              export KVSTORE_BACKUP_KEY_FILE=/etc/kvstore-backup/key
              {{- end }}
              [ -e data ] || kvstore restore --from /backup/{{ .Values.restore }} --data-dir data --name $KVSTORE_NAME \
                --initial-cluster $KVSTORE_NAME=$KVSTORE_INITIAL_ADVERTISE_PEER_URLS \
                --initial-advertise-peer-urls $KVSTORE_INITIAL_ADVERTISE_PEER_URLS \
                --initial-cluster-token $KVSTORE_INITIAL_CLUSTER_TOKEN --bump-revision 1000000000 --mark-compacted
          workingDir: /var/lib/kvstore
          securityContext: {{- include "kvstore.containerSecurity" . | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/kvstore}
            - {name: tmp, mountPath: /tmp}
            - {name: backup, mountPath: /backup, readOnly: true}
            {{- if .Values.backup.keySecret }}
            - {name: backup-key, mountPath: /etc/kvstore-backup}
            {{- end }}
      {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        {{- if .Values.restore }}
        - {name: backup, persistentVolumeClaim: {claimName: {{ $name }}-backup}}
        {{- end }}
        {{- with .Values.backup.keySecret }}
        - {name: backup-key, secret: {secretName: {{ . }}}}
        {{- end }}
        {{- if .Values.tls.issuer }}
        - {name: certificate, secret: {secretName: {{ $name }}-tls}}
        {{- end }}
        {{- if (.Values.serviceAccounts).issuer }}
        - name: issuer
          projected:
            sources:
              - serviceAccountToken: {path: token}
              - configMap: {name: kube-root-ca.crt}
        {{- end }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources: {requests: {storage: {{ .Values.storage.size }}}}
