"""The real scheduler and controllers, and stand-ins for what acts on their decisions: kubelet, kube-proxy and DNS."""

import contextlib
import itertools
import signal
import time
from collections.abc import Callable
from typing import Any

import pods
from kubernetes import RELEASE, Api, Namespace
from support import PATIENCE, run, spawn, wait_for, write

Object = dict[str, Any]
# How long DNS repeats an answer, in seconds. That is the default of CoreDNS in Kubernetes.
DNS_CACHE = 30
# No address is used twice. The first three belong to the checks without controllers.
NUMBERS = itertools.count(4)


def start_controllers(api: Api) -> None:
    """Creates three nodes without zones. The first has most room, so it would get all pods that are not spread."""
    for name, cores in [("large", 16), ("small-1", 4), ("small-2", 4)]:
        add_node(api, name, cores)
    shared = [f"--kubeconfig={api.config}", "--leader-elect=false", "--secure-port=0"]
    spawn("scheduler", "kube-scheduler", *shared)
    controllers = "deployment,replicaset,statefulset,endpointslice,persistentvolume-binder,garbagecollector"
    spawn("controllers", "kube-controller-manager", *shared, f"--controllers={controllers}")


def add_node(api: Api, name: str, cores: int, labels: dict[str, str] | None = None) -> None:
    metadata = {"name": name, "labels": {"kubernetes.io/hostname": name, **(labels or {})}}
    room = {"cpu": str(cores), "memory": f"{4 * cores}Gi", "pods": "110"}
    api.call("POST", "api/v1/nodes", {"metadata": metadata, "status": {"capacity": room}})


def add_volumes(api: Api, storage_class: str) -> None:
    spec = {"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/unused"}}
    spec["storageClassName"] = storage_class
    for number in range(3):
        api.call("POST", "api/v1/persistentvolumes", {"metadata": {"name": f"{storage_class}-{number}"}, "spec": spec})


def pods_of(namespace: Namespace) -> list[Object]:
    return namespace.api.call("GET", f"api/v1/namespaces/{namespace.name}/pods")["items"]


class Nodes:
    """Runs the pods of a namespace, and routes and resolves its Services. It acts only during `wait`."""

    def __init__(self, namespace: Namespace, image: pods.Image, dns_cache: float) -> None:
        self.namespace, self.image, self.dns_cache = namespace, image, dns_cache
        # The pods that have not been deleted, by their uid.
        self.running: dict[str, pods.Pod] = {}
        self.stopping: set[str] = set()
        self.last_of_name: dict[str, pods.Pod] = {}
        # No pod starts before this time, as while a node pulls an image or attaches a volume.
        self.next_start = 0.0
        self.routes, self.dns_expiry = "", 0.0
        self.hosts = write("hosts", "")
        self.dns = pods.start_dns(f"--addn-hosts={self.hosts}")
        wait_for("the DNS server", lambda: ":53 " in run("ss", "--udp", "--listening", "--numeric").stdout)

    def wait(self, what: str, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + 3 * PATIENCE
        while not condition():
            assert time.monotonic() < deadline, f"timed out waiting for {what}"
            for manifest in pods_of(self.namespace):
                if "nodeName" in manifest["spec"]:
                    self._tend(manifest)
            self._publish()
            time.sleep(0.3)

    def replace_all(self, cause: Callable[[], object] = lambda: None) -> list[pods.Pod]:
        """Calls `cause`, and waits until three new pods are ready, have found each other, and are the only ones."""
        old = set(self.running)
        cause()

        def is_done() -> bool:
            ready = {it["metadata"]["uid"] for it in pods_of(self.namespace) if is_ready(it)}
            return len(ready) == 3 and ready == set(self.running) and not ready & old

        self.wait("three new pods", is_done)
        new = list(self.running.values())
        self.wait("three members", lambda: all(pod.metric("peerlimit_members") == 3 for pod in new))
        return new

    def stop(self) -> None:
        for process in (self.dns, *(pod.process for pod in self.running.values())):
            process.kill()
            process.wait()

    def _tend(self, manifest: Object) -> None:
        name, uid = manifest["metadata"]["name"], manifest["metadata"]["uid"]
        api, path = self.namespace.api, f"api/v1/namespaces/{self.namespace.name}/pods/{name}"
        if uid not in self.running:
            if time.monotonic() < self.next_start:
                return
            pod = self.running[uid] = self._start(manifest)
            addresses = {"podIP": pod.address, "podIPs": [{"ip": pod.address}]}
            api.call("PATCH", f"{path}/status", {"status": {"phase": "Running", **addresses}})
        pod = self.running[uid]
        if "deletionTimestamp" not in manifest["metadata"]:
            first_probe = pod.started + pod.container["readinessProbe"].get("initialDelaySeconds", 0)
            with contextlib.suppress(ConnectionError):
                if not is_ready(manifest) and time.monotonic() >= first_probe and pod.probe("readinessProbe"):
                    ready = {
                        "type": "Ready",
                        "status": "True",
                        "lastTransitionTime": time.strftime("%FT%TZ", time.gmtime()),
                    }
                    api.call("PATCH", f"{path}/status", {"status": {"conditions": [ready]}})
        elif uid not in self.stopping:
            self.stopping.add(uid)
            pod.process.terminate()
        elif pod.process.poll() is not None:
            assert pod.process.returncode == 0, f"{pod.root.name} has failed while stopping"
            api.call("DELETE", path, {"gracePeriodSeconds": 0})
            del self.running[uid]

    def _start(self, manifest: Object) -> pods.Pod:
        name, pod = manifest["metadata"]["name"], pods.Pod(self.namespace, manifest, self.image, next(NUMBERS))
        # Only a pod of a StatefulSet has the name of an earlier one.
        if earlier := self.last_of_name.get(name):
            (earlier.root / "var/lib/peerlimit").rename(pod.root / "var/lib/peerlimit")
        self.last_of_name[name] = pod
        pod.start()
        return pod

    def _endpoints(self, service: str) -> list[str]:
        path = f"apis/discovery.k8s.io/v1/namespaces/{self.namespace.name}/endpointslices"
        slices = self.namespace.api.call("GET", f"{path}?labelSelector=kubernetes.io/service-name={service}")["items"]
        return sorted(
            it["addresses"][0] for part in slices for it in part["endpoints"] or [] if it["conditions"]["ready"]
        )

    def _publish(self) -> None:
        """As with kube-proxy, only new connections follow a change of the ready pods."""
        path = f"api/v1/namespaces/{self.namespace.name}/services/{RELEASE}"
        service = self.namespace.api.call("GET", path)["spec"]["clusterIP"]
        routes = "add table ip service; flush table ip service; add chain ip service out { type nat hook output priority -100; }"
        if ready := self._endpoints(RELEASE):
            targets = ", ".join(f"{number}: {address}" for number, address in enumerate(ready))
            routes += (
                f"; add rule ip service out ip daddr {service} dnat to numgen inc mod {len(ready)} map {{ {targets} }}"
            )
        if routes != self.routes:
            run("nft", routes)
            self.routes = routes
        if time.monotonic() >= self.dns_expiry:
            records = [(service, RELEASE), *((it, f"{RELEASE}-peers") for it in self._endpoints(f"{RELEASE}-peers"))]
            write(
                self.hosts,
                "".join(f"{address} {name}.{self.namespace.name}.svc.cluster.local\n" for address, name in records),
            )
            self.dns.send_signal(signal.SIGHUP)
            self.dns_expiry = time.monotonic() + self.dns_cache


def is_ready(manifest: Object) -> bool:
    return any((it["type"], it["status"]) == ("Ready", "True") for it in manifest["status"].get("conditions", []))
