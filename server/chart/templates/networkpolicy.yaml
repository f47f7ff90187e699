{{- if .Values.networkPolicy.enabled }}
{{- $peers := list (dict "podSelector" (dict "matchLabels" (include "peerlimit.selector" . | fromYaml))) }}
{{- $peerPorts := list (dict "port" 7946 "protocol" "UDP") (dict "port" 7946 "protocol" "TCP") }}
{{- if .Values.admin.enabled }}
{{- /* The subcommand `top` in one pod asks all pods. */}}
{{- $peerPorts = append $peerPorts (dict "port" 8082 "protocol" "TCP") }}
{{- end }}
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
      ports: {{ toJson $peerPorts }}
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
      ports: {{ toJson $peerPorts }}
    # DNS at any address: no selector matches a node-local cache.
    - ports: [{ port: 53, protocol: UDP }, { port: 53, protocol: TCP }]
    # OpenShift's DNS pods listen on this port.
    - to: [{ namespaceSelector: { matchLabels: { kubernetes.io/metadata.name: openshift-dns } } }]
      ports: [{ port: 5353, protocol: UDP }, { port: 5353, protocol: TCP }]
{{- end }}
