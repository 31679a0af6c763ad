{{- range $name, $class := .Values.storageClasses }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ $name }}
  annotations:
    storageclass.kubernetes.io/is-default-class: {{ $class.default | default false | quote }}
provisioner: csi.pstorage
allowVolumeExpansion: true
reclaimPolicy: {{ $class.reclaimPolicy | default "Delete" }}
mountOptions: {{ $class.mountOptions | default list | toJson }}
parameters:
  {{- range $key, $value := $class.parameters }}
  {{- /* Helm reads numbers as floats, and would print a large one with an exponent. */}}
  {{ $key }}: {{ kindIs "float64" $value | ternary (int64 $value) $value | quote }}
  {{- end }}
  {{- with $class.keySecret }}
  csi.storage.k8s.io/provisioner-secret-name: {{ . }}
  csi.storage.k8s.io/provisioner-secret-namespace: {{ $.Release.Namespace }}
  csi.storage.k8s.io/node-stage-secret-name: {{ . }}
  csi.storage.k8s.io/node-stage-secret-namespace: {{ $.Release.Namespace }}
  {{- end }}
{{- end }}
{{- if .Values.snapshotClass }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: {{ .Values.snapshotClass }}
driver: csi.pstorage
deletionPolicy: Delete
{{- end }}
