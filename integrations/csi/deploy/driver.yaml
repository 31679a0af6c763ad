# The CSI driver of pstorage. Each node must have the cluster mounted at /var/lib/pstorage-csi/cluster:
# docs/admin-guide/kubernetes.md.
apiVersion: v1
kind: Namespace
metadata:
  name: pstorage-csi
  labels:
    pod-security.kubernetes.io/enforce: privileged
---
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: csi.pstorage
spec:
  attachRequired: true # Detaching is what fences a dead node.
  fsGroupPolicy: File # The driver applies the group, not the kubelet.
  volumeLifecycleModes: [Persistent]
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: controller
  namespace: pstorage-csi
---
# What the sidecars need. The driver itself never talks to the API server.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: pstorage-csi-controller
rules:
  - apiGroups: [""]
    resources: [persistentvolumes]
    verbs: [get, list, watch, create, patch, delete]
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [get, list, watch, update]
  - apiGroups: [""]
    resources: [persistentvolumeclaims/status]
    verbs: [patch]
  - apiGroups: [""]
    resources: [nodes, pods]
    verbs: [get, list, watch]
  - apiGroups: [""]
    resources: [events]
    verbs: [list, watch, create, update, patch]
  - apiGroups: [storage.k8s.io]
    resources: [storageclasses, csinodes, volumeattributesclasses]
    verbs: [get, list, watch]
  - apiGroups: [storage.k8s.io]
    resources: [volumeattachments]
    verbs: [get, list, watch, patch]
  - apiGroups: [storage.k8s.io]
    resources: [volumeattachments/status]
    verbs: [patch]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshots, volumesnapshotclasses]
    verbs: [get, list, watch]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotcontents]
    verbs: [get, list, watch, update, patch]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotcontents/status]
    verbs: [update, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: pstorage-csi-controller
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: pstorage-csi-controller}
subjects:
  - {kind: ServiceAccount, name: controller, namespace: pstorage-csi}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: leader-election
  namespace: pstorage-csi
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, list, watch, create, update, delete]
  - apiGroups: [""] # The keys of encrypted volumes.
    resources: [secrets]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: leader-election
  namespace: pstorage-csi
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: leader-election}
subjects:
  - {kind: ServiceAccount, name: controller, namespace: pstorage-csi}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: controller
  namespace: pstorage-csi
spec:
  replicas: 2 # The one on a dead node can't detach that node's volumes.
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
      containers:
        - name: driver
          image: localhost/pstorage-csi:0.10.0-dev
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
          image: registry.k8s.io/sig-storage/csi-provisioner:v5.3.0
          args: &sidecar [--csi-address=/csi/csi.sock, --leader-election, --timeout=2m]
          volumeMounts: &socket
            - {name: socket, mountPath: /csi}
        - name: attacher
          image: registry.k8s.io/sig-storage/csi-attacher:v4.9.0
          args: *sidecar
          volumeMounts: *socket
        - name: resizer
          image: registry.k8s.io/sig-storage/csi-resizer:v1.14.0
          args: *sidecar
          volumeMounts: *socket
        - name: snapshotter
          image: registry.k8s.io/sig-storage/csi-snapshotter:v8.3.0
          args: *sidecar
          volumeMounts: *socket
      volumes:
        - {name: socket, emptyDir: {}}
        - {name: cluster, hostPath: {path: /var/lib/pstorage-csi, type: Directory}}
        - {name: keys, hostPath: {path: /etc/pstorage, type: Directory}}
        - {name: lent-keys, hostPath: {path: /run/pstorage-keys, type: DirectoryOrCreate}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: node
  namespace: pstorage-csi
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
      tolerations:
        - operator: Exists
      containers:
        - name: driver
          image: localhost/pstorage-csi:0.10.0-dev
          args:
            - --endpoint=unix:///csi/csi.sock
            - --root=/var/lib/pstorage-csi/cluster
            - --handover-root=/var/lib/pstorage-csi/handover
            - --ublk
            - --node-id=$(NODE)
            - --state=/var/lib/kubelet/plugins/csi.pstorage/state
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
            - {name: kubelet, mountPath: /var/lib/kubelet, mountPropagation: Bidirectional}
            - {name: devices, mountPath: /dev}
            - {name: keys, mountPath: /etc/pstorage}
            - {name: lent-keys, mountPath: /run/pstorage-keys}
            - {name: daemons, mountPath: /var/lib/pstorage/volumed}
        - name: registrar
          image: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.14.0
          args:
            - --csi-address=/csi/csi.sock
            - --kubelet-registration-path=/var/lib/kubelet/plugins/csi.pstorage/csi.sock
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: registry, mountPath: /registration}
      volumes:
        - {name: socket, hostPath: {path: /var/lib/kubelet/plugins/csi.pstorage, type: DirectoryOrCreate}}
        - {name: registry, hostPath: {path: /var/lib/kubelet/plugins_registry, type: Directory}}
        - {name: kubelet, hostPath: {path: /var/lib/kubelet, type: Directory}}
        - {name: cluster, hostPath: {path: /var/lib/pstorage-csi, type: Directory}}
        - {name: devices, hostPath: {path: /dev, type: Directory}}
        - {name: keys, hostPath: {path: /etc/pstorage, type: Directory}}
        - {name: lent-keys, hostPath: {path: /run/pstorage-keys, type: DirectoryOrCreate}}
        - {name: daemons, hostPath: {path: /var/lib/pstorage/volumed, type: DirectoryOrCreate}}
