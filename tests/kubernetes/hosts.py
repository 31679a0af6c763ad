"""Starts the storage cluster, the control plane and the nodes. All of them end with the test's namespaces."""

import json
import os
import subprocess
import time
from pathlib import Path

ADDRESS = "10.77.0.10"
SERVER = f"https://{ADDRESS}:6443"
MOUNTS = "/var/lib/pstorage-csi"
os.environ["KUBECONFIG"] = "/site/admin.kubeconfig"


def attempt(command, stdin=None):
    """A command is a list of words, or a text in which blanks separate them."""
    words = command.split() if isinstance(command, str) else command
    return subprocess.run(words, input=stdin, capture_output=True, text=True, check=False)


def run(command, stdin=None):
    ended = attempt(command, stdin)
    assert ended.returncode == 0, f"{command}: {ended.stdout}{ended.stderr}"
    return ended.stdout.strip()


def start(name, command):
    with open(f"/site/{name}.log", "a") as log:
        return subprocess.Popen(command.split(), stdout=log, stderr=log)


def wait_until(what, condition, seconds=300):
    deadline = time.monotonic() + seconds
    while not (found := condition()):
        assert time.monotonic() < deadline, f"waited in vain until {what}"
        time.sleep(0.5)
    return found


def admin(words):
    return run(f"pstorage -c pcs1 {words}")


def start_storage():
    Path("/site/password").write_text("a-password-of-the-test\n")
    admin(f"make-mds -I -a {ADDRESS} -r /site/mds --password-file /site/password")
    start("mds", "pstorage-mdsd -r /site/mds")
    admin(f"make-cs -r /site/cs -a {ADDRESS} --shards 1 --capacity 2G")
    start("cs", "pstorage-csd -r /site/cs")
    wait_until("one replica is chosen", lambda: attempt("pstorage -c pcs1 set-attr / replicas=1").returncode == 0)
    wait_until("the cluster is healthy", lambda: attempt("pstorage -c pcs1 health").returncode == 0)
    admin("volume create /other-tenant 1G")
    admin("volume create /kubernetes/first 1M --parents")
    admin("volume delete /kubernetes/first")


def write_kubeconfig(user):
    config = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "site", "cluster": {"server": SERVER, "certificate-authority": "/site/certs/apiserver.crt"}}],
        "users": [{"name": user, "user": {"token": f"token-of-{user}"}}],
        "contexts": [{"name": "site", "context": {"cluster": "site", "user": user}}],
        "current-context": "site",
    }
    Path(f"/site/{user}.kubeconfig").write_text(json.dumps(config))
    os.chmod(f"/site/{user}.kubeconfig", 0o600)


def start_control_plane(nodes):
    users = {"admin": "admin,admin,system:masters", **{name: f"system:node:{name},{name},system:nodes" for name in nodes}}
    Path("/site/tokens").write_text("".join(f"token-of-{user},{identity}\n" for user, identity in users.items()))
    for user in users:
        write_kubeconfig(user)
    run("openssl genrsa -out /site/accounts.key 2048")
    start("etcd", "etcd --data-dir=/site/etcd --unsafe-no-fsync")
    start(
        "apiserver",
        f"""kube-apiserver --etcd-servers=http://127.0.0.1:2379 --bind-address={ADDRESS} --advertise-address={ADDRESS}
        --cert-dir=/site/certs --token-auth-file=/site/tokens --authorization-mode=Node,RBAC --allow-privileged
        --service-account-key-file=/site/accounts.key --service-account-signing-key-file=/site/accounts.key
        --kubelet-preferred-address-types=InternalIP --service-account-issuer=test --service-cluster-ip-range=10.78.0.0/24""",
    )
    wait_until("the API server is ready", lambda: attempt("kubectl get --raw /readyz").returncode == 0)
    common = "--kubeconfig=/site/admin.kubeconfig --leader-elect=false --secure-port=0"
    start("scheduler", f"kube-scheduler {common}")
    start(
        "controllers",
        f"""kube-controller-manager {common} --node-monitor-grace-period=20s --root-ca-file=/site/certs/apiserver.crt
        --flex-volume-plugin-dir=/site/flex""",
    )


class Node:
    def __init__(self, number):
        self.name, self.dir = f"node{number}", Path(f"/site/node{number}")
        unshare = start(self.name, f"unshare --mount --pid --uts --fork bash /project/tests/kubernetes/node.sh {self.name} 10.77.0.{number}")
        wait_until(f"{self.name} has started", (self.dir / "run/kubelet.pid").exists)
        self.first = Path(f"/proc/{unshare.pid}/task/{unshare.pid}/children").read_text().strip()

    def run(self, script):
        return run(["nsenter", "--target", self.first, "--mount", "--pid", "--uts", "sh", "-ec", script])

    def join(self, path=None):
        """With a path, the node is confined to it, and sees it as its root."""
        token = admin("make-token --role client" + (f" --path {path}" if path else ""))
        self.source = "/" if path else "/kubernetes"
        self.run(f"rm -r /etc/pstorage; pstorage -c pcs1 auth-node -b {ADDRESS} --token {token}")
        self.mount("cluster", "timeout=forever")
        self.mount("handover", "timeout=forever,handover_loops")

    def mount(self, name, options):
        log = f"/var/log/mount-{name}.log"
        self.run(f"mkdir -p {MOUNTS}/{name}; pstorage-mount -c pcs1 --subdir {self.source} -o {options} -l {log} {MOUNTS}/{name}")

    def kill_mount(self):
        """The serving process dies with its supervisor."""
        self.run(f"kill -KILL $(sed -n 's/^PPid://p' /proc/$(cat {MOUNTS}/cluster/.pstorage.info/pid)/status)")

    def mount_again(self):
        self.run(f"umount --lazy {MOUNTS}/cluster")
        self.mount("cluster", "timeout=forever")

    def signal_kubelet(self, signal):
        self.run(f"kill -{signal} $(cat /run/kubelet.pid)")
