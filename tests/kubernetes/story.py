"""Pods write numbered records to the driver's volumes, and must find all that were acknowledged.

The storage cluster has a password. The first node has the role `client`, and runs the controller; the second is confined
to the driver's directory. The pods go through an upgrade of the driver, a killed mount, and the fencing and return of a node.
"""

import json
import re
import secrets
import sys
from pathlib import Path

import images
from hosts import (
    SERVER,
    Node,
    admin,
    attempt,
    run,
    start,
    start_control_plane,
    start_storage,
    wait_until,
)

DEPLOY = Path("/project/integrations/csi/deploy")
BUSYBOX = "localhost/busybox:test"
HELM = f"helm upgrade --install pstorage {DEPLOY}/chart --namespace pstorage-csi --values /site/values.json --wait --timeout 10m"
VALUES = {
    "image": {"tag": "first"},
    "controller": {"replicas": 1, "nodeSelector": {"kubernetes.io/hostname": "node1"}},
    "storageClasses": {
        "plain": {"parameters": {"replicas": 1, "iops-limit": 1000000}, "mountOptions": ["discard"]},
        "encrypted": {"parameters": {"encryption-key": "tenant"}, "keySecret": "keys"},
    },
}
# The records are in a file of the image, and in one of the shared directory.
WRITER = """
trap exit TERM
for file in /image/records /shared/records; do
    touch $file; count=$(wc -l < $file); seq 1 $count | sed 's/^/plain record /' | cmp - $file || echo corrupt; echo found $count
done
append() { echo "plain record $(($(wc -l < $1) + 1))" >> $1 && sync $1; }
# The last pod may have failed between its two appends, and one number is acknowledged for both files.
[ $(wc -l < /shared/records) -ge $(wc -l < /image/records) ] || append /shared/records
while append /image/records && append /shared/records; do echo acked $(wc -l < /image/records); sleep 0.1; done
echo failed; sleep 86400 & wait
"""


def say(text):
    print(f"ok: {text}")


def apply(kind, name, spec):
    run("kubectl apply --filename -", json.dumps({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": spec}))


def claim(name, storage_class, mode, volume_mode="Filesystem"):
    spec = {"storageClassName": storage_class, "accessModes": [mode], "volumeMode": volume_mode}
    apply("PersistentVolumeClaim", name, {**spec, "resources": {"requests": {"storage": "64Mi"}}})


class Pod:
    def __init__(self, name, node, script, mounts=(), devices=()):
        self.name, self.node = name, node
        container = {
            "name": "main",
            "image": BUSYBOX,
            "command": ["sh", "-c", script.replace("$(", "$$(")],
            "volumeMounts": [{"name": claim, "mountPath": f"/{claim}"} for claim in mounts],
            "volumeDevices": [{"name": claim, "devicePath": f"/dev/{claim}"} for claim in devices],
        }
        volumes = [{"name": claim, "persistentVolumeClaim": {"claimName": claim}} for claim in (*mounts, *devices)]
        user = {"runAsUser": 1000, "fsGroup": 2000} if mounts else {}
        spec = {"nodeName": node.name, "hostNetwork": True, "restartPolicy": "Never", "terminationGracePeriodSeconds": 5}
        apply("Pod", name, {**spec, "securityContext": user, "containers": [container], "volumes": volumes})

    def log(self):
        """It does not ask the kubelet, which may be stopped."""
        return "".join(path.read_text() for path in self.node.dir.glob(f"var/log/pods/default_{self.name}_*/main/*.log"))

    def numbers(self, word):
        return [int(number) for number in re.findall(rf"{word} (\d+)", self.log())]

    def run(self, script):
        return run(["kubectl", "exec", self.name, "--", "sh", "-ec", script])

    def delete(self):
        run(f"kubectl delete pod {self.name} --timeout 5m")


class Writer(Pod):
    def __init__(self, name, node, acked):
        super().__init__(name, node, WRITER, mounts=["image", "shared"])
        wait_until(f"{name} has read its records", lambda: len(self.numbers("found")) == 2)
        assert min(self.numbers("found")) >= acked, f"{acked} were acknowledged:\n{self.log()}"
        self.goes_on()

    def goes_on(self):
        count = len(self.numbers("acked"))
        wait_until(f"{self.name} writes", lambda: len(self.numbers("acked")) > count + 5 or "failed" in self.log())
        assert not re.search("failed|corrupt", self.log()), self.log()

    def fails(self):
        wait_until(f"{self.name} gets an error", lambda: "failed" in self.log())
        return self.numbers("acked")[-1]


def install():
    run(f"kubectl create secret generic keys --namespace pstorage-csi --from-literal tenant={secrets.token_hex(32)}")
    Path("/site/values.json").write_text(json.dumps(VALUES))
    run(HELM)
    start("sidecars", f"{sys.executable} -B {Path(__file__).with_name('sidecars.py')} {SERVER} " + run("kubectl create token controller --namespace pstorage-csi"))


def the_chart_has_the_manifests():
    def objects(text):
        listed = json.loads(run("kubectl create --dry-run=server --output json --filename -", text).replace("}\n{", "},{").join("[]"))
        return {(o["kind"], o["metadata"]["name"]): {**o, "metadata": None} for o in listed if o["kind"] != "Namespace"}

    plain = (DEPLOY / "driver.yaml").read_text().split("---\n", 1)[1]
    assert objects(plain) == objects(run(f"helm template {DEPLOY}/chart --namespace pstorage-csi"))


def the_chart_turns_on_attribute_classes():
    settings = "volumeAttributesClass.enabled=true,volumeAttributesClass.classes.gold.iops-limit=20000000"
    for kubernetes, api, resizer in ("1.33.2-vendor.1", "v1beta1", "v1"), ("1.34.0", "v1", "v2"):
        text = run(f"helm template {DEPLOY}/chart --namespace pstorage-csi --kube-version {kubernetes} --set {settings}")
        assert f"storage.k8s.io/{api}\nkind: VolumeAttributesClass" in text and 'iops-limit: "20000000"' in text, text
        assert text.count("--feature-gates=VolumeAttributesClass=true") == 2 and f"csi-resizer:{resizer}." in text, text
    assert "volumeattributesclass.storage.k8s.io/gold" in run("kubectl create --dry-run=server --filename -", text)


def migrate(one, two):
    claim("disk", "plain", "ReadWriteMany", "Block")

    def guest(node):
        pod = Pod(f"guest-{node.name}", node, "trap exit TERM; sleep 86400 & wait", devices=["disk"])
        run(f"kubectl wait pod {pod.name} --for condition=Ready --timeout 5m")
        return pod

    source, target = guest(one), guest(two)

    def write(pod, text):
        return pod.run(f"echo {text} | dd of=/dev/disk bs=4096 conv=sync oflag=direct 2>&1 || true")

    def read():
        return target.run("dd if=/dev/disk bs=4096 count=1 iflag=direct | head -n 1")

    for pod in source, target:
        assert "1+0 records out" in write(pod, pod.name) and read() == pod.name
    assert "Input/output error" in write(source, "late") and read() == target.name
    source.delete()
    target.delete()


def story():
    sidecars = re.findall(r"image: (registry\S+)", (DEPLOY / "driver.yaml").read_text())
    images.write("/site/images.tar", ["localhost/pstorage-csi:first", "localhost/pstorage-csi:next"], [BUSYBOX, *sidecars])
    start_storage()
    start_control_plane(["node1", "node2"])
    one, two = Node(1), Node(2)
    one.join()
    two.join("/kubernetes")
    wait_until("both nodes are ready", lambda: run("kubectl get nodes").count(" Ready ") == 2)
    run(f"kubectl apply --filename {DEPLOY}/driver.yaml --selector pod-security.kubernetes.io/enforce")
    the_chart_has_the_manifests()
    the_chart_turns_on_attribute_classes()
    install()
    say("the chart is installed")

    claim("image", "encrypted", "ReadWriteOnce")
    claim("shared", "encrypted", "ReadWriteMany")
    writer = Writer("first", two, 0)
    assert attempt(["grep", "-rqa", "plain record", "/site/cs"]).returncode == 1
    say("a pod writes to an encrypted image and a shared directory")

    run(f"{HELM} --set image.tag=next")
    for workload in "daemonset/node", "deployment/controller":
        run(f"kubectl rollout status {workload} --namespace pstorage-csi --timeout 5m")
    assert ":first" not in run("kubectl get pods --namespace pstorage-csi --selector app=pstorage-csi-node --output jsonpath={..spec..image}")
    writer.goes_on()
    say("an upgrade of the driver")

    two.kill_mount()
    acked = writer.fails()
    two.mount_again()
    writer.delete()
    writer = Writer("after-kill", two, acked)
    say("a killed mount")

    # The hardest case: Kubernetes gives the node up, but its pod still reaches the storage.
    two.signal_kubelet("STOP")
    wait_until("the node is lost", lambda: "NotReady" in run("kubectl get node node2"))
    writer.goes_on()
    taint = "kubectl taint node node2 node.kubernetes.io/out-of-service=nodeshutdown:NoExecute"
    run(taint)
    writer = Writer("after-fence", one, writer.fails())
    two.signal_kubelet("CONT")
    run(f"{taint}-")
    wait_until("the node has given up its volumes", lambda: not list(two.dir.glob("var/lib/kubelet/plugins/csi.pstorage/state/*.json")))
    writer.goes_on()
    acked = writer.numbers("acked")[-1]
    writer.delete()
    Writer("after-return", two, acked).delete()
    say("a fenced node that returns")

    migrate(one, two)
    say("a block volume moves between two pods")

    run("kubectl delete persistentvolumeclaims --all --timeout 5m")
    wait_until("the volumes are deleted", lambda: not run("kubectl get persistentvolumes --output name"))
    assert json.loads(admin("--json volume list /kubernetes"))["volumes"] == []
    assert not list(Path("/site").glob("node*/run/pstorage-keys/*/*.key"))
    assert not [name for name in Path("/site/volumes").read_text().split() if name in run("losetup --list --raw")]
    say(f"nothing is left, under {run('kubelet --version')} and containerd {run('containerd --version').split()[2]}")


try:
    story()
except AssertionError:
    print(attempt("kubectl get nodes,pods,persistentvolumeclaims,volumeattachments --all-namespaces").stdout)
    print(attempt("kubectl events --all-namespaces --types Warning").stdout)
    raise
