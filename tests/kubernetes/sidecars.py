"""Stands in for the provisioner, the attacher and the registrar, whose images the test can't get.

It makes their calls to the sockets of the driver's pods. At the API server it has the rights of the controller's account.
"""

import base64
import glob
import json
import os
import ssl
import sys
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import grpc

DRIVER = "csi.pstorage"
FINALIZER = "external-attacher/csi-pstorage"
MODES = {"ReadOnlyMany": 3, "ReadWriteMany": 5, "ReadWriteOncePod": 6, "ReadWriteOnce": 7}
STORAGE = "apis/storage.k8s.io/v1"


def varint(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def field(tag, value):
    if isinstance(value, dict):
        return b"".join(field(tag, field(1, name) + field(2, text)) for name, text in value.items())
    if isinstance(value, int):
        return varint(tag << 3) + varint(value)
    data = value.encode() if isinstance(value, str) else value
    return varint(tag << 3 | 2) + varint(len(data)) + data


def capability(spec):
    kind = field(1, b"") if spec["volumeMode"] == "Block" else field(2, b"")
    return kind + field(3, field(1, MODES[spec["accessModes"][0]]))


class Api:
    def __init__(self, server, token):
        self.server, self.token = server, token
        self.tls = ssl.create_default_context(cafile="/site/certs/apiserver.crt")

    def __call__(self, path, method="GET", body=None):
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": kind}
        request = urllib.request.Request(f"{self.server}/{path}", body and json.dumps(body).encode(), headers, method=method)
        with urllib.request.urlopen(request, context=self.tls) as answer:
            return json.load(answer)


def call(socket, method, request):
    # The path of a pod's socket is too long for an address.
    directory = os.open(os.path.dirname(socket), os.O_PATH)
    try:
        with grpc.insecure_channel(f"unix:/proc/self/fd/{directory}/csi.sock", [("grpc.default_authority", "localhost")]) as channel:
            return channel.unary_unary(f"/csi.v1.{method}")(request, timeout=120)
    finally:
        os.close(directory)


def answers(socket):
    try:
        return bool(call(socket, "Identity/GetPluginInfo", b""))
    except (grpc.RpcError, FileNotFoundError):
        return False


def controller(method, request):
    for socket in filter(answers, glob.glob("/site/*/var/lib/kubelet/pods/*/volumes/kubernetes.io~empty-dir/socket/csi.sock")):
        return call(socket, f"Controller/{method}", request)
    raise ConnectionError("no controller runs")


def provision(api, claim):
    metadata, spec = claim["metadata"], claim["spec"]
    name, size = f"pvc-{metadata['uid']}", spec["resources"]["requests"]["storage"]
    if claim["status"]["phase"] != "Pending" or any(v["metadata"]["name"] == name for v in api("api/v1/persistentvolumes")["items"]):
        return
    with open("/site/volumes", "a") as known:
        print(name, file=known)
    parameters = api(f"{STORAGE}/storageclasses/{spec['storageClassName']}").get("parameters", {})

    def secret_for(use):
        return {part: parameters.pop(f"csi.storage.k8s.io/{use}-secret-{part}", None) for part in ("name", "namespace")}

    own, of_node, secrets = secret_for("provisioner"), secret_for("node-stage"), {}
    if own["name"]:
        data = api(f"api/v1/namespaces/{own['namespace']}/secrets/{own['name']}")["data"]
        secrets = {key: base64.b64decode(value) for key, value in data.items()}
    capacity = field(1, int(size.removesuffix("Mi")) << 20)
    controller("CreateVolume", field(1, name) + field(2, capacity) + field(3, capability(spec)) + field(4, parameters) + field(5, secrets))
    volume = {
        **{key: spec[key] for key in ("accessModes", "storageClassName", "volumeMode")},
        "capacity": {"storage": size},
        "claimRef": {key: metadata[key] for key in ("name", "namespace", "uid")},
        "persistentVolumeReclaimPolicy": "Delete",
        "csi": {"driver": DRIVER, "volumeHandle": name, "nodeStageSecretRef": of_node if of_node["name"] else None},
    }
    annotations = {"pv.kubernetes.io/provisioned-by": DRIVER}
    api("api/v1/persistentvolumes", "POST", {"metadata": {"name": name, "annotations": annotations}, "spec": volume})


def reclaim(api, volume):
    if volume["status"]["phase"] == "Released" and "deletionTimestamp" not in volume["metadata"]:
        controller("DeleteVolume", field(1, volume["spec"]["csi"]["volumeHandle"]))
        api(f"api/v1/persistentvolumes/{volume['metadata']['name']}", "DELETE")


def attach(api, attachment):
    path, name = f"{STORAGE}/volumeattachments/{attachment['metadata']['name']}", attachment["spec"]["source"]["persistentVolumeName"]
    which = field(1, name) + field(2, attachment["spec"]["nodeName"])
    if "deletionTimestamp" in attachment["metadata"]:
        controller("ControllerUnpublishVolume", which)
        api(path, "PATCH", {"metadata": {"finalizers": None}})
    elif not attachment["status"]["attached"]:
        api(path, "PATCH", {"metadata": {"finalizers": [FINALIZER]}})
        controller("ControllerPublishVolume", which + field(3, capability(api(f"api/v1/persistentvolumes/{name}")["spec"])))
        api(f"{path}/status", "PATCH", {"status": {"attached": True}})


def register(kubelet, refused):
    def notify(status, _):
        # The real registrar exits then, and registers anew: the kubelet does not try again.
        if not status.startswith(field(1, 1)):
            refused.add(kubelet)
        return b""

    endpoint = f"/var/lib/kubelet/plugins/{DRIVER}/csi.sock"
    info = field(1, "CSIPlugin") + field(2, DRIVER) + field(3, endpoint) + field(4, "1.0.0")
    handlers = {
        "GetInfo": grpc.unary_unary_rpc_method_handler(lambda *_: info),
        "NotifyRegistrationStatus": grpc.unary_unary_rpc_method_handler(notify),
    }
    server = grpc.server(ThreadPoolExecutor(2), [grpc.method_handlers_generic_handler("pluginregistration.Registration", handlers)])
    server.add_insecure_port(f"unix:{kubelet}/plugins_registry/{DRIVER}-reg.sock")
    server.start()
    return server


def main(api):
    registrars = {}
    refused = set()
    while True:
        for kubelet in glob.glob("/site/*/var/lib/kubelet"):
            if kubelet in refused or not answers(f"{kubelet}/plugins/{DRIVER}/csi.sock"):
                refused.discard(kubelet)
                if kubelet in registrars:
                    registrars.pop(kubelet).stop(0).wait()
            elif kubelet not in registrars:
                registrars[kubelet] = register(kubelet, refused)
        for path, act in ("api/v1/persistentvolumeclaims", provision), ("api/v1/persistentvolumes", reclaim), (f"{STORAGE}/volumeattachments", attach):
            for item in api(path)["items"]:
                try:
                    act(api, item)
                except (grpc.RpcError, OSError) as error:
                    print(act.__name__, item["metadata"]["name"], error, flush=True)
        time.sleep(0.5)


if __name__ == "__main__":
    main(Api(*sys.argv[1:]))
