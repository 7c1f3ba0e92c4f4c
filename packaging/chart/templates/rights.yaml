apiVersion: v1
kind: ServiceAccount
metadata:
  name: krake-node
  namespace: {{ .Release.Namespace }}
{{- range .Files.Get "files/cluster-role.yaml" | splitList "\n---\n" }}
{{- $role := fromYaml . }}
{{- if eq $role.metadata.name "krake" }}
{{- $_ := set $role "rules" (concat $role.rules $.Values.extraRules) }}
{{- else if eq (toString $.Values.backend.shells) "false" }}
{{- $_ := set $role "rules" (slice $role.rules 0 1) }}
{{- end }}
---
{{ toYaml $role }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $role.metadata.name }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $role.metadata.name }}}
subjects:
  - {kind: ServiceAccount, name: krake-node, namespace: {{ $.Release.Namespace | quote }}}
{{- end }}
