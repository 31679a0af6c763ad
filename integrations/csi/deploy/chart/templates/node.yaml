apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: node
  namespace: {{ .Release.Namespace }}
spec:
  selector:
    matchLabels: {app: pstorage-csi-node}
  template:
    metadata:
      labels: {app: pstorage-csi-node}
    spec:
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      hostNetwork: true # The pstorage command grows the images of ublk devices.
      nodeSelector: {{ toJson .Values.node.nodeSelector }}
      tolerations: {{ toJson .Values.node.tolerations }}
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      containers:
        - name: driver
          image: {{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
          args:
            - --endpoint=unix:///csi/csi.sock
            - --root=/var/lib/pstorage-csi/cluster
            - --handover-root=/var/lib/pstorage-csi/handover
            {{- if .Values.node.ublk }}
            - --ublk
            {{- end }}
            - --node-id=$(NODE)
            - --state={{ .Values.kubeletDir }}/plugins/csi.pstorage/state
          env:
            - name: NODE
              valueFrom:
                fieldRef: {fieldPath: spec.nodeName}
          livenessProbe:
            exec: {command: [pstorage-csi, "--endpoint=unix:///csi/csi.sock", --probe]}
            periodSeconds: 30
            timeoutSeconds: 10
          securityContext: {privileged: true}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: cluster, mountPath: /var/lib/pstorage-csi, mountPropagation: HostToContainer}
            - {name: kubelet, mountPath: {{ .Values.kubeletDir }}, mountPropagation: Bidirectional}
            - {name: devices, mountPath: /dev}
            - {name: keys, mountPath: /etc/pstorage}
            - {name: lent-keys, mountPath: /run/pstorage-keys}
            - {name: daemons, mountPath: /var/lib/pstorage/volumed}
        - name: registrar
          image: {{ .Values.sidecars.registrar }}
          args:
            - --csi-address=/csi/csi.sock
            - --kubelet-registration-path={{ .Values.kubeletDir }}/plugins/csi.pstorage/csi.sock
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: registry, mountPath: /registration}
      volumes:
        - {name: socket, hostPath: {path: {{ .Values.kubeletDir }}/plugins/csi.pstorage, type: DirectoryOrCreate}}
        - {name: registry, hostPath: {path: {{ .Values.kubeletDir }}/plugins_registry, type: Directory}}
        - {name: kubelet, hostPath: {path: {{ .Values.kubeletDir }}, type: Directory}}
        - {name: cluster, hostPath: {path: {{ .Values.mountsDir }}, type: Directory}}
        - {name: devices, hostPath: {path: /dev, type: Directory}}
        - {name: keys, hostPath: {path: /etc/pstorage, type: Directory}}
        - {name: lent-keys, hostPath: {path: /run/pstorage-keys, type: DirectoryOrCreate}}
        - {name: daemons, hostPath: {path: /var/lib/pstorage/volumed, type: DirectoryOrCreate}}
