apiVersion: v1
kind: Secret
metadata:
  name: auth
  namespace: {{ .Release.Namespace }}
data:
  password: {{ required "set a password" .Values.password | b64enc }}
