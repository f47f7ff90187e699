{{- if .Values.serviceMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
{{ include "peerlimit.metadata" (list . "" .Values.serviceMonitor.labels) }}
spec:
  selector:
    matchLabels: {{- include "peerlimit.selector" . | nindent 6 }}
      app.kubernetes.io/component: peers
  # The label `job` is the name of the release. Copies in one release differ in `service`, which the operator adds.
  jobLabel: app.kubernetes.io/instance
  endpoints:
    - { port: debug, path: /metrics }
{{- end }}
{{- if .Values.alerts.enabled }}
{{- if not .Values.serviceMonitor.enabled }}
{{- fail "alerts.enabled needs serviceMonitor.enabled, whose labels the alerts select" }}
{{- end }}
{{- $selector := printf "namespace=%q, job=%q, service=\"%s-peers\"" .Release.Namespace .Release.Name (include "peerlimit.name" .) }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
{{ include "peerlimit.metadata" (list . "" .Values.alerts.labels) }}
spec: {{- .Files.Get "alerts.yaml" | replace "job=\"peerlimit\"" $selector | nindent 2 }}
{{- end }}
{{- if .Values.dashboard.enabled }}
---
apiVersion: v1
kind: ConfigMap
{{ include "peerlimit.metadata" (list . "-dashboard" .Values.dashboard.labels) }}
data:
  peerlimit-server.json: {{ .Files.Get "dashboard.json" | quote }}
{{- end }}
