{{- if .Values.networkPolicy.enabled }}
{{- $peers := list (dict "podSelector" (dict "matchLabels" (include "peerlimit.selector" . | fromYaml))) }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
{{ include "peerlimit.metadata" (list . "") }}
spec:
  podSelector:
    matchLabels: {{- include "peerlimit.selector" . | nindent 6 }}
  policyTypes: [Ingress, Egress]
  # A rule with an empty `from` would allow all sources, so it is left out. The kubelet's probes need no rule.
  ingress:
    - from: {{ toJson $peers }}
      ports: [{ port: 7946, protocol: UDP }, { port: 7946, protocol: TCP }]
    {{- range $port, $settings := include "peerlimit.ports" . | fromYaml }}
    {{- with get $.Values.networkPolicy (eq $port "admin" | ternary "admins" "clients") }}
    - from: {{ toJson . }}
      ports: [{ port: {{ $settings.number }}, protocol: TCP }]
    {{- end }}
    {{- end }}
    {{- with .Values.networkPolicy.monitoring }}
    - from: {{ toJson . }}
      ports: [{ port: 6070, protocol: TCP }]
    {{- end }}
  egress:
    - to: {{ toJson $peers }}
      ports: [{ port: 7946, protocol: UDP }, { port: 7946, protocol: TCP }]
    # DNS at any address: no selector matches a node-local cache.
    - ports: [{ port: 53, protocol: UDP }, { port: 53, protocol: TCP }]
    # OpenShift's DNS pods listen on this port.
    - to: [{ namespaceSelector: { matchLabels: { kubernetes.io/metadata.name: openshift-dns } } }]
      ports: [{ port: 5353, protocol: UDP }, { port: 5353, protocol: TCP }]
{{- end }}
