{{- $name := print (include "peerlimit.name" .) "-secret" }}
{{- if eq (toString .Values.existingSecret) $name }}
{{- fail "existingSecret must not have the name of the generated Secret, which Helm would delete; use a copy" }}
{{- else if not .Values.existingSecret }}
{{- $existing := lookup "v1" "Secret" .Release.Namespace $name }}
apiVersion: v1
kind: Secret
{{ include "peerlimit.metadata" (list . "-secret") }}
  {{- if .Values.snapshots.enabled }}
  annotations:
    # The volumes outlive the release, and their snapshots are useless without this secret.
    helm.sh/resource-policy: keep
  {{- end }}
{{- /* With access to a cluster, even a list without items is not empty. */}}
{{- if or $existing.immutable (not (or $existing (lookup "v1" "Secret" .Release.Namespace ""))) }}
# Without access to the cluster, each rendering has new values, which would lose all counts. So Kubernetes must reject
# them. To avoid that error, copy the Secret, and name the copy in `existingSecret`.
immutable: true
{{- end }}
data:
  {{- range list "keys" "digest" "admin-token" }}
  {{ . }}: {{ dig "data" . (randBytes 32 | sha256sum | b64enc) $existing | quote }}
  {{- end }}
{{- end }}
