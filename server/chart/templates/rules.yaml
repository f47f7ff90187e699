{{- with .Values.rules.files }}
{{- if $.Values.rules.existingConfigMap }}
{{- fail "set only one of rules.files and rules.existingConfigMap" }}
{{- end }}
apiVersion: v1
kind: ConfigMap
{{ include "peerlimit.metadata" (list $ "-rules") }}
data: {{- toYaml . | nindent 2 }}
{{- end }}
