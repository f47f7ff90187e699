"""The real scheduler and controllers, and stand-ins for what acts on their decisions: kubelet, kube-proxy and DNS."""

import contextlib
import itertools
import pathlib
import signal
import time
from collections.abc import Callable
from typing import Any

import pods
from kubernetes import Api, Namespace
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


def add_volume(api: Api, **spec: object) -> None:
    spec |= {"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/unused"}}
    api.call("POST", "api/v1/persistentvolumes", {"metadata": {"generateName": "volume-"}, "spec": spec})


def add_volumes(api: Api, storage_class: str) -> None:
    for _ in range(3):
        add_volume(api, storageClassName=storage_class)


def pods_of(namespace: Namespace) -> list[Object]:
    return namespace.api.call("GET", f"api/v1/namespaces/{namespace.name}/pods")["items"]


class Nodes:
    """Runs the pods of a namespace, and routes and resolves its Services. It acts only during `wait`.

    `images` is the image of all pods, or has an image for each name that the manifests use.
    """

    def __init__(self, namespace: Namespace, images: pods.Image | dict[str, pods.BareImage], dns_cache: float) -> None:
        self.namespace, self.images, self.dns_cache = namespace, images, dns_cache
        # The pods that have not been deleted, by their uid.
        self.running: dict[str, pods.Pod] = {}
        # When the `preStop` hook of each deleted pod ends, and the pods that have then got SIGTERM.
        self.hook_ends: dict[str, float] = {}
        self.stopping: set[str] = set()
        # The folder of each claimed volume, in the last pod that has mounted it.
        self.claims: dict[str, pathlib.Path] = {}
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
        """Like `wait_for_new_pods`, but also waits until the three servers have found each other."""
        new = self.wait_for_new_pods(cause)
        self.wait("three members", lambda: all(pod.metric("peerlimit_members") == 3 for pod in new))
        return new

    def wait_for_new_pods(self, cause: Callable[[], object]) -> list[pods.Pod]:
        """Calls `cause`, and waits until three new pods are ready, and are the only ones."""
        old = set(self.running)
        cause()

        def is_done() -> bool:
            ready = {it["metadata"]["uid"] for it in pods_of(self.namespace) if is_ready(it)}
            return len(ready) == 3 and ready == set(self.running) and not ready & old

        self.wait("three new pods", is_done)
        return list(self.running.values())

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
            pod = self.running[uid] = self._create(manifest)
            pod.start()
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
            hook = pod.container["lifecycle"]["preStop"]["sleep"]["seconds"] if "lifecycle" in pod.container else 0
            hook_end = self.hook_ends.setdefault(uid, time.monotonic() + hook)
            if time.monotonic() >= hook_end:
                self.stopping.add(uid)
                pod.process.terminate()
        elif pod.process.poll() is not None:
            assert pod.process.returncode == 0, f"{pod.root.name} has failed while stopping"
            api.call("DELETE", path, {"gracePeriodSeconds": 0})
            del self.running[uid]

    def _create(self, manifest: Object) -> pods.Pod:
        pod = pods.Pod(self.namespace, manifest, self._pull(manifest["spec"]["containers"][0]["image"]), next(NUMBERS))
        for claim, folder in pod.claims().items():
            if earlier := self.claims.get(claim):
                earlier.rename(folder)
            self.claims[claim] = folder
        return pod

    def _pull(self, name: str) -> pods.Image | pods.BareImage:
        return self.images[name] if isinstance(self.images, dict) else self.images

    def _endpoints(self, service: str) -> list[str]:
        path = f"apis/discovery.k8s.io/v1/namespaces/{self.namespace.name}/endpointslices"
        slices = self.namespace.api.call("GET", f"{path}?labelSelector=kubernetes.io/service-name={service}")["items"]
        return sorted(
            it["addresses"][0] for part in slices for it in part["endpoints"] or [] if it["conditions"]["ready"]
        )

    def _publish(self) -> None:
        """As with kube-proxy, only new connections follow a change of the ready pods."""
        routes = "add table ip service; flush table ip service; add chain ip service out { type nat hook output priority -100; }"
        records = []
        for service in self.namespace.api.call("GET", f"api/v1/namespaces/{self.namespace.name}/services")["items"]:
            name, address = service["metadata"]["name"], service["spec"]["clusterIP"]
            ready = self._endpoints(name)
            if address == "None":
                records += [(it, name) for it in ready]
                continue
            records.append((address, name))
            if ready:
                targets = ", ".join(f"{number}: {it}" for number, it in enumerate(ready))
                choice = f"numgen inc mod {len(ready)} map {{ {targets} }}"
                routes += f"; add rule ip service out ip daddr {address} dnat to {choice}"
        if routes != self.routes:
            run("nft", routes)
            self.routes = routes
        if time.monotonic() >= self.dns_expiry:
            write(
                self.hosts,
                "".join(f"{address} {name}.{self.namespace.name}.svc.cluster.local\n" for address, name in records),
            )
            self.dns.send_signal(signal.SIGHUP)
            self.dns_expiry = time.monotonic() + self.dns_cache


def is_ready(manifest: Object) -> bool:
    return any((it["type"], it["status"]) == ("Ready", "True") for it in manifest["status"].get("conditions", []))
