apiVersion: v1
kind: Service
{{ include "peerlimit.metadata" (list . "") }}
spec:
  selector: {{- include "peerlimit.selector" . | nindent 4 }}
  ports:
    {{- range $port, $settings := include "peerlimit.ports" . | fromYaml }}
    - name: {{ $port }}
      port: {{ $settings.number }}
      targetPort: {{ $port }}
      appProtocol: {{ if $settings.secret }}tls{{ else if eq $port "grpc" }}grpc{{ else }}http{{ end }}
    {{- end }}
---
# The DNS name of this Service resolves to all pods, including those that are starting or stopping.
apiVersion: v1
kind: Service
{{ include "peerlimit.metadata" (list . "-peers" (dict "app.kubernetes.io/component" "peers")) }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "peerlimit.selector" . | nindent 4 }}
  ports:
    - { name: gossip-udp, port: 7946, protocol: UDP }
    - { name: gossip-tcp, port: 7946, protocol: TCP }
    - { name: debug, port: 6070 }
