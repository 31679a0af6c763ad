{{- $args := list "--csi-address=/csi/csi.sock" "--leader-election" "--timeout=2m" }}
{{- $gatedArgs := $args }}
{{- $gatedImages := .Values.sidecars }}
{{- $version := include "pstorage.attributesVersion" . }}
{{- if $version }}
  {{- $gatedArgs = append $args "--feature-gates=VolumeAttributesClass=true" }}
{{- end }}
{{- if eq $version "v1" }}
  {{- $gatedImages = required "volumeAttributesClass.sidecars is missing: upgrade with --reset-then-reuse-values" .Values.volumeAttributesClass.sidecars }}
{{- end -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: controller
  namespace: {{ .Release.Namespace }}
spec:
  replicas: {{ .Values.controller.replicas }}
  selector:
    matchLabels: {app: pstorage-csi-controller}
  template:
    metadata:
      labels: {app: pstorage-csi-controller}
    spec:
      serviceAccountName: controller
      priorityClassName: system-cluster-critical
      hostNetwork: true # The pstorage command finds and reaches the cluster as the node does.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: pstorage-csi-controller}
      nodeSelector: {{ toJson .Values.controller.nodeSelector }}
      tolerations: {{ toJson .Values.controller.tolerations }}
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      containers:
        - name: driver
          image: {{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
          args: ["--endpoint=unix:///csi/csi.sock", --root=/var/lib/pstorage-csi/cluster]
          livenessProbe:
            exec: {command: [pstorage-csi, "--endpoint=unix:///csi/csi.sock", --probe]}
            periodSeconds: 30
            timeoutSeconds: 10
          securityContext: {privileged: true} # Default profiles of seccomp forbid io_uring.
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: cluster, mountPath: /var/lib/pstorage-csi, mountPropagation: HostToContainer}
            - {name: keys, mountPath: /etc/pstorage}
            - {name: lent-keys, mountPath: /run/pstorage-keys}
        - name: provisioner
          image: {{ $gatedImages.provisioner }}
          args: {{ toJson $gatedArgs }}
          volumeMounts: &socket
            - {name: socket, mountPath: /csi}
        - name: attacher
          image: {{ .Values.sidecars.attacher }}
          args: {{ toJson $args }}
          volumeMounts: *socket
        - name: resizer
          image: {{ $gatedImages.resizer }}
          args: {{ toJson $gatedArgs }}
          volumeMounts: *socket
        - name: snapshotter
          image: {{ .Values.sidecars.snapshotter }}
          args: {{ toJson $args }}
          volumeMounts: *socket
      volumes:
        - {name: socket, emptyDir: {}}
        - {name: cluster, hostPath: {path: {{ .Values.mountsDir }}, type: Directory}}
        - {name: keys, hostPath: {path: /etc/pstorage, type: Directory}}
        - {name: lent-keys, hostPath: {path: /run/pstorage-keys, type: DirectoryOrCreate}}
