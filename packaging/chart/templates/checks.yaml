{{- /* The rules that the schema cannot explain well. */}}
{{- if not .Values.site.name }}
{{- fail "site.name is not set: give the site its permanent name, such as --set site.name=oslo" }}
{{- end }}
{{- $ways := len (compact (list .Values.init .Values.invitation .Values.invitationSecret)) }}
{{- if or (gt $ways 1) (and .Release.IsInstall (eq $ways 0)) }}
{{- fail "set exactly one of these: init=true to create a federation, or invitation or invitationSecret to join one" }}
{{- end }}
{{- if and (eq .Values.service.type "LoadBalancer") (not .Values.address) }}
{{- fail "address is not set: a Service of the type LoadBalancer needs the IP address or a host name that it will have" }}
{{- end }}
{{- if ne .Values.service.type "LoadBalancer" }}
{{- range $key := list "loadBalancerClass" "loadBalancerIP" }}
{{- if get $.Values.service $key }}
{{- fail (printf "service.%s needs service.type=LoadBalancer" $key) }}
{{- end }}
{{- end }}
{{- if eq (toString .Values.service.protocols) "separate" }}
{{- fail "service.protocols=separate needs service.type=LoadBalancer: two Services cannot have the same NodePort" }}
{{- end }}
{{- end }}
{{- if not (or .Values.node.enabled .Values.gateway.enabled) }}
{{- fail "node.enabled and gateway.enabled are both false: enable one of them" }}
{{- end }}
{{- $owned := dict "node" (list "data_dir") "api" (list "listen" "socket") "peers" (list "listen")
  "gateway" (list "listen" "pods" "zone" "http" "tls" "dns" "tcp") }}
{{- range $section, $keys := $owned }}
{{- range $keys }}
{{- if hasKey (get $.Values.config $section | default dict) . }}
{{- fail (printf "remove config.%s.%s: the chart decides paths and listeners, from ports and gateway.zone" $section .) }}
{{- end }}
{{- end }}
{{- end }}
