{{- define "krake.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{/*
Not empty if the node's pod names its user and groups. OpenShift assigns them, and by default
refuses others. A pod that it has admitted with the fixed user keeps it, because it owns the files.
*/}}
{{- define "krake.hasFixedUser" -}}
{{- if kindIs "bool" .Values.fixedUser }}
{{- ternary "yes" "" .Values.fixedUser }}
{{- else if .Capabilities.APIVersions.Has "security.openshift.io/v1" }}
{{- $set := lookup "apps/v1" "StatefulSet" .Release.Namespace "krake" }}
{{- $user := dig "spec" "template" "spec" "securityContext" "runAsUser" 0 $set }}
{{- if and $user (dig "status" "replicas" 0 $set) }}yes{{ end }}
{{- else -}}
yes
{{- end }}
{{- end }}

{{/* The published ports, by name. */}}
{{- define "krake.ports" -}}
{{- $ports := pick .Values.ports "api" "peers" }}
{{- if .Values.gateway.enabled }}
{{- $ports = merge $ports (pick .Values.ports "gateway") }}
{{- if .Values.gateway.zone }}
{{- $ports = merge $ports .Values.ports }}
{{- end }}
{{- end }}
{{- toYaml $ports }}
{{- end }}

{{/* node.toml. The addresses that others use are variables, because a pod's machine can change. */}}
{{- define "krake.config" -}}
{{- $at := dict }}
{{- range $name, $port := .Values.ports }}
{{- $_ := set $at $name (list (printf "0.0.0.0:%d" (int $port))) }}
{{- end }}
{{- /* The root of a volume may belong to root, and be open to all users. */}}
{{- $own := dict
  "site" .Values.site
  "node" (dict "data_dir" "/var/lib/krake/data")
  "api" (dict "listen" $at.api "socket" "/run/krake/api.sock")
  "peers" (dict "listen" $at.peers)
  "backends" (list (merge (dict "kind" "kubernetes") .Values.backend))
  "gateway" (dict "listen" $at.gateway "pods" "0.0.0.0:11000-18999") }}
{{- with .Values.gateway.zone }}
{{- $_ := merge $own.gateway (dict "zone" .) (pick $at "http" "tls" "dns") }}
{{- end }}
{{- $text := toToml (mergeOverwrite (deepCopy .Values.config) $own) }}
{{- /* Helm reads 16 in a file as 16.0, and 0.09 after --set as text. */}}
{{- $text = regexReplaceAll "(?m)= (-?[0-9]+)\\.0$" $text "= ${1}" }}
{{- $text = regexReplaceAll "(?m)^(\\s*(?:latitude|longitude)) = \"(-?[0-9.]+)\"$" $text "${1} = ${2}" }}
{{- range $name, $_ := .Values.config.metrics }}
{{- $line := printf "(?m)^(\\s*%s) = \"(-?[0-9.]+)\"$" (regexQuoteMeta $name) }}
{{- $text = regexReplaceAll $line $text "${1} = ${2}" }}
{{- end }}
{{- $text }}
{{- end }}

{{/* What the containers of the node's pod have in common. */}}
{{- define "krake.container" -}}
image: {{ include "krake.image" . | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
env:
  - name: ADDRESS
    {{- with .Values.address }}
    value: {{ quote . }}
    {{- else }}
    valueFrom: {fieldRef: {fieldPath: status.hostIP}}
    {{- end }}
  {{- range $section := list "api" "peers" "gateway" }}
  {{- if not (dig $section "advertise" "" $.Values.config) }}
  - name: KRAKE_{{ upper $section }}__ADVERTISE
    value: '["$(ADDRESS):{{ get $.Values.ports $section | int }}"]'
  {{- end }}
  {{- end }}
  {{- if not (dig "gateway" "public_addresses" "" .Values.config) }}
  - name: KRAKE_GATEWAY__PUBLIC_ADDRESSES
    value: '["$(ADDRESS)"]'
  {{- end }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
volumeMounts:
  - {name: config, mountPath: /etc/krake, readOnly: true}
  - {name: data, mountPath: /var/lib/krake}
  - {name: socket, mountPath: /run/krake}
  {{- if .Values.filesSecret }}
  - {name: files, mountPath: /etc/krake-secrets, readOnly: true}
  {{- end }}
{{- end }}
