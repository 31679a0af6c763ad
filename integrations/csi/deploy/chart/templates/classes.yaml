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
  {{- include "pstorage.parameters" $class.parameters }}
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
{{- range $name, $parameters := (.Values.volumeAttributesClass).classes }}
---
apiVersion: storage.k8s.io/{{ include "pstorage.attributesVersion" $ }}
kind: VolumeAttributesClass
metadata:
  name: {{ $name }}
driverName: csi.pstorage
parameters:
  {{- include "pstorage.parameters" $parameters }}
{{- end }}
