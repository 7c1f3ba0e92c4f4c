{{- $config := include "krake.config" . }}
{{- $joins := or .Values.invitation .Values.invitationSecret }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: krake
  namespace: {{ .Release.Namespace }}
data:
  node.toml: |
    {{- nindent 4 $config }}
{{- with .Values.invitation }}
---
apiVersion: v1
kind: Secret
metadata:
  name: krake-invitation
  namespace: {{ $.Release.Namespace }}
data:
  invitation: {{ b64enc . }}
{{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: krake
  namespace: {{ .Release.Namespace }}
spec:
  replicas: 1
  serviceName: krake
  # With the default policy, an upgrade would not replace a pod that is not ready.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: krake-node}
  template:
    metadata:
      labels: {app: krake-node}
      annotations:
        # The pod restarts when one of them changes.
        krake.dev/configuration: {{ print $config .Values.invitation | sha256sum | quote }}
        kubectl.kubernetes.io/default-container: {{ ternary "node" "gateway" .Values.node.enabled }}
        {{- range $key, $value := .Values.podAnnotations }}
        {{ quote $key }}: {{ quote $value }}
        {{- end }}
    spec:
      serviceAccountName: krake-node
      enableServiceLinks: false
      {{- if .Values.guard.enabled }}
      # In a full cluster, other pods are preempted for the node.
      priorityClassName: krake-guard
      {{- end }}
      {{- range $key := list "imagePullSecrets" "nodeSelector" "tolerations" }}
      {{- with get $.Values $key }}
      {{ $key }}: {{ toJson . }}
      {{- end }}
      {{- end }}
      securityContext:
        runAsNonRoot: true
        {{- if include "krake.hasFixedUser" . }}
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        {{- end }}
        # Otherwise every start would make the node's key readable for the group.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
        {{- $lowest := 1024 }}
        {{- range include "krake.ports" . | fromYaml }}
        {{- $lowest = min $lowest . }}
        {{- end }}
        {{- if lt (int $lowest) 1024 }}
        sysctls:
          - {name: net.ipv4.ip_unprivileged_port_start, value: "{{ $lowest }}"}
        {{- end }}
      {{- if and .Values.node.enabled (or .Values.init $joins) }}
      initContainers:
        - name: join
          args: {{ if $joins }}[join, --once, "@/etc/krake/invitation"]{{ else }}[init, --once]{{ end }}
          resources: {{ toJson .Values.node.resources }}
          {{- include "krake.container" . | nindent 10 }}
      {{- end }}
      containers:
        {{- if .Values.node.enabled }}
        - name: node
          args: [run]
          resources: {{ toJson .Values.node.resources }}
          ports:
            - {name: api, containerPort: {{ int .Values.ports.api }}}
          # The start has no time limit. Before its API answers, a node reads its whole catalog, or
          # waits for a quorum to replace a lost one.
          startupProbe:
            httpGet: {path: /livez, port: api, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 2147483647
          # This request needs no quorum. It uses the socket, because clients can take all
          # connections of the public port.
          livenessProbe:
            exec: {command: [krakectl, version]}
            periodSeconds: 30
            timeoutSeconds: 20
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: api, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 5
          {{- include "krake.container" . | nindent 10 }}
        {{- end }}
        {{- if .Values.gateway.enabled }}
        - name: gateway
          args: [gateway]
          resources: {{ toJson .Values.gateway.resources }}
          {{- include "krake.container" . | nindent 10 }}
        {{- end }}
      volumes:
        - name: config
          projected:
            sources:
              - configMap: {name: krake}
              {{- if $joins }}
              # A member starts without it.
              - secret:
                  name: {{ .Values.invitationSecret | default "krake-invitation" | quote }}
                  items: [{key: invitation, path: invitation}]
                  optional: true
              {{- end }}
        - {name: socket, emptyDir: {}}
        {{- with .Values.filesSecret }}
        - {name: files, secret: {secretName: {{ quote . }}}}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ quote .Values.persistence.size }}}
