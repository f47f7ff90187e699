{{/* The name of the objects. The name of a StatefulSet has at most 52 characters. */}}
{{- define "peerlimit.name" -}}
{{- $name := .Release.Name -}}
{{- with .Values.nameOverride }}{{ if not (contains . $name) }}{{ $name = print $name "-" . }}{{ end }}{{ end -}}
{{- $name = default $name .Values.fullnameOverride -}}
{{- if not (regexMatch "^[a-z][-a-z0-9]{0,51}$" $name) -}}
{{- fail (printf "the release's name, or its override, must start with a letter, and have at most 52 characters and no dot, got %q" $name) -}}
{{- end -}}
{{- $name -}}
{{- end -}}

{{- define "peerlimit.selector" -}}
app.kubernetes.io/name: {{ default "peerlimit-server" .Values.nameOverride | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{/* The metadata of an object. Takes the root, the end of the name, and optionally further labels. */}}
{{- define "peerlimit.metadata" -}}
{{- $root := first . -}}
{{- $labels := include "peerlimit.selector" $root | fromYaml -}}
{{- $_ := set $labels "app.kubernetes.io/managed-by" $root.Release.Service -}}
{{- range slice . 2 }}{{ $labels = merge $labels (default dict .) }}{{ end -}}
metadata:
  name: {{ print (include "peerlimit.name" $root) (index . 1) | quote }}
  namespace: {{ $root.Release.Namespace | quote }}
  labels: {{- toYaml $labels | nindent 4 }}
{{- end -}}

{{/* The open ports that can have TLS, each with its number and its settings. */}}
{{- define "peerlimit.ports" -}}
{{- range $name, $number := dict "grpc" 8081 "http" 8080 "admin" 8082 }}
{{- $port := get $.Values $name }}
{{- if or (eq $name "grpc") $port.enabled }}
{{ $name }}: {{ merge (dict "number" $number) $port.tls | toJson }}
{{- else if $port.tls.secret }}
{{- fail (printf "%s.tls needs %s.enabled" $name $name) }}
{{- else if $port.tokenSecret }}
{{- fail "admin.tokenSecret needs admin.enabled" }}
{{- end }}
{{- end }}
{{- end -}}

{{/* The sizing rule of docs/operation.md, in MiB, for requests of up to 64 KiB. Each item has four series. The files of a ConfigMap have at most 1 MiB. */}}
{{- define "peerlimit.memory" -}}
{{- $connectionKiB := 256 -}}
{{- range include "peerlimit.ports" . | fromYaml }}{{ if .secret }}{{ $connectionKiB = 384 }}{{ end }}{{ end -}}
{{- with .Values.sizing -}}
{{- add .countsMiB 80 .threads 8 .extraMiB (div (add (mul .ruleItems 4) (mul .ruleItems 2) (mul .connections $connectionKiB) (mul .calls 136) 1023) 1024) -}}
{{- end -}}
{{- end -}}

{{/*
The affinity of the pods, with a preference for different zones. That cannot be a second spread constraint: the scheduler
would ignore both constraints on a node without a zone.
*/}}
{{- define "peerlimit.affinity" -}}
{{- $field := "preferredDuringSchedulingIgnoredDuringExecution" -}}
{{- $affinity := default dict .Values.affinity | deepCopy -}}
{{- $apart := default dict $affinity.podAntiAffinity -}}
{{- $peers := dict "matchLabels" (include "peerlimit.selector" . | fromYaml) -}}
{{- $term := dict "topologyKey" "topology.kubernetes.io/zone" "labelSelector" $peers -}}
{{- $_ := append (get $apart $field | default list) (dict "weight" 50 "podAffinityTerm" $term) | set $apart $field -}}
{{- set $affinity "podAntiAffinity" $apart | toJson -}}
{{- end -}}

{{/* Quotes a text for `args` or `env`, where Kubernetes would expand `$(NAME)`. */}}
{{- define "peerlimit.literal" -}}
{{- replace "$" "$$" . | toJson -}}
{{- end -}}
