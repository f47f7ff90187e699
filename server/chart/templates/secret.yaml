{{- if eq .Values.existingSecret (print .Release.Name "-secret") }}
{{- fail "existingSecret must not have the name of the generated Secret, which Helm would delete; use a copy" }}
{{- else if not .Values.existingSecret }}
{{- $existing := lookup "v1" "Secret" .Release.Namespace (print (include "peerlimit.name" .) "-secret") }}
apiVersion: v1
kind: Secret
{{ include "peerlimit.metadata" (list . "-secret") }}
  {{- if .Values.snapshots.enabled }}
  annotations:
    # The volumes outlive the release, and their snapshots are useless without this secret.
    helm.sh/resource-policy: keep
  {{- end }}
data:
  {{- range list "keys" "digest" "admin-token" }}
  {{ . }}: {{ dig "data" . (randBytes 32 | sha256sum | b64enc) $existing | quote }}
  {{- end }}
{{- end }}
