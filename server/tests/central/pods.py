"""The image, and a stand-in for the kubelet: each pod is a process in a network namespace and a chroot."""

import json
import os
import pathlib
import re
import shutil
import socket
import time

from support import HOST, PATIENCE, SERVER, project, request, run, spawn, wait_for, write

# The pods have the addresses from 10.0.0.1 on.
ADDRESSES = 72


class Image:
    """server/Dockerfile, with a program that is built already. The base is `scratch` with this machine's libc."""

    def __init__(self, program):
        def buildah(*words):
            folder = pathlib.Path("buildah").absolute()
            storage = ["--root", folder / "root", "--runroot", folder / "run", "--storage-driver", "vfs"]
            return run("buildah", *storage, *words).stdout.strip()

        base = buildah("from", "scratch")
        for library in re.findall(r"/\S+", run("ldd", program).stdout):
            buildah("copy", base, pathlib.Path(library).resolve(), library)
        buildah("commit", base, "localhost/base")
        programs = pathlib.Path("programs").absolute()
        folder = programs / run("dpkg", "--print-architecture").stdout.strip()
        folder.mkdir(parents=True)
        for file in (program, SERVER.parent / "LICENSE", "LICENSE-dependencies"):
            shutil.copy(file, folder)
        options = ["--pull-never", "--build-arg", "BASE=localhost/base", "--build-context", f"build={programs}"]
        buildah("build", *options, "--file", SERVER / "Dockerfile", "--tag", "localhost/server", programs)
        self.config = json.loads(buildah("inspect", "--type", "image", "localhost/server"))["OCIv1"]["config"]
        self.root = buildah("mount", buildah("from", "--pull-never", "localhost/server"))


class BareImage:
    """An image with only a program and this machine's libc."""

    def __init__(self, program):
        self.root = pathlib.Path(f"{program}.image")
        for library in re.findall(r"/\S+", run("ldd", program).stdout):
            run("install", "-D", library, self.root / library.lstrip("/"))
        run("install", program, self.root / "program")
        self.config = {"Entrypoint": ["/program"], "User": "65532:65532"}


def create_network():
    run("ip", "link", "set", "lo", "up")
    run("ip", "link", "add", "pods", "up", "type", "bridge")
    run("ip", "address", "add", f"{HOST}/24", "dev", "pods")
    # The addresses of Services.
    run("ip", "route", "add", "10.96.0.0/16", "dev", "pods")
    for number in range(1, ADDRESSES + 1):
        name = f"pod{number}"
        run("ip", "netns", "add", name)
        run("ip", "link", "add", name, "up", "master", "pods", "type", "veth", "peer", "name", "eth0", "netns", name)
        run("ip", "-netns", name, "address", "add", f"10.0.0.{number}/24", "dev", "eth0")
        for link in ("lo", "eth0"):
            run("ip", "-netns", name, "link", "set", link, "up")


class Pod:
    def __init__(self, namespace, manifest, image, number):
        self.namespace, self.image, self.spec = namespace, image, manifest["spec"]
        self.number, self.address = number, f"10.0.0.{number}"
        (self.container,) = self.spec["containers"]
        self.ports = {port["name"]: port["containerPort"] for port in self.container.get("ports", [])}
        self.root = pathlib.Path(f"{namespace.name}-{number}").absolute()
        shutil.copytree(image.root, self.root, symlinks=True, copy_function=os.link)
        self.root.chmod(0o755)
        write(self.root / "etc/resolv.conf", f"nameserver {HOST}\n")
        self.update_volumes()

    def mounts(self):
        """Yields each volume that the container mounts, and its folder."""
        volumes = {it["name"]: it for it in self.spec.get("volumes", [])}
        for mount in self.container.get("volumeMounts", []):
            yield volumes[mount["name"]], self.root / mount["mountPath"].lstrip("/")

    def claims(self):
        """Returns the folder of each claimed volume, by the name of the claim."""
        key = "persistentVolumeClaim"
        return {volume[key]["claimName"]: folder for volume, folder in self.mounts() if key in volume}

    def update_volumes(self):
        group = self.spec["securityContext"].get("fsGroup", 0)
        for volume, folder in self.mounts():
            if "persistentVolumeClaim" in volume:
                run("install", "-d", "-m", "775", "-g", group, folder)
                continue
            if source := volume.get("secret"):
                files = self.namespace.files("Secret", source["secretName"])
            else:
                source = volume["configMap"]
                files = self.namespace.files("ConfigMap", source["name"])
            if "items" in source:
                files = {item["path"]: files[item["key"]] for item in source["items"]}
            project(folder, files, source["defaultMode"], group)

    def start(self):
        self.process = spawn(self.root.name, *self.command(*self.container.get("args", [])))
        self.started = time.monotonic()

    def log(self):
        return pathlib.Path(f"{self.root.name}.log").read_text()

    def command(self, *arguments):
        """Returns the words that run the program in the container."""
        variables = {}

        def expand(text):
            return re.sub(r"\$\$|\$\((\w+)\)", lambda it: variables[it[1]] if it[1] else "$", text)

        for variable in self.container["env"]:
            match variable.get("valueFrom"):
                case None:
                    value = expand(variable["value"])
                case {"fieldRef": {"fieldPath": "status.podIP"}}:
                    value = self.address
                case {"secretKeyRef": {"name": secret, "key": key}}:
                    value = self.namespace.files("Secret", secret)[key]
                case source:
                    raise AssertionError(f"this kubelet cannot read a variable from {source}")
            variables[variable["name"]] = value
        environment = ["env", "-i", *(f"{name}={value}" for name, value in variables.items())]
        context = self.spec["securityContext"]
        user = "{runAsUser}:{runAsGroup}".format(**context) if "runAsUser" in context else self.image.config["User"]
        chroot = [shutil.which("chroot"), f"--userspec={user}", self.root]
        command = [*self.image.config["Entrypoint"], *map(expand, arguments)]
        return ["ip", "netns", "exec", f"pod{self.number}", *environment, *chroot, *command]

    def probe(self, name):
        assert self.process.poll() is None, f"{self.root.name} has exited"
        if probe := self.container[name].get("tcpSocket"):
            socket.create_connection((self.address, probe["port"]), PATIENCE).close()
            return True
        probe = self.container[name]["httpGet"]
        return request(self.address, self.ports[probe["port"]], probe["path"])[0] == 200

    def wait_until_ready(self):
        for name in ("startupProbe", "readinessProbe", "livenessProbe"):
            wait_for(name, lambda: self.probe(name))
        wait_for("three members", lambda: self.metric("peerlimit_members") == 3)

    def metric(self, series):
        """Returns the value of a series, which is written as in /metrics. For a bare name, returns the highest one."""
        text = request(self.address, self.ports["debug"], "/metrics")[1]
        found = re.findall(rf"^{re.escape(series)}(?:{{.*}})? (\S+)$", text, re.MULTILINE)
        return max(map(float, found), default=None)


def start_dns(*options):
    alone = ["--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--local=/#/", "--bind-interfaces"]
    return spawn("dns", "dnsmasq", *alone, f"--listen-address={HOST}", *options)


def start(namespace, image):
    """Starts three pods of the release, and a DNS server with the names of its headless services."""
    manifest = namespace.pod()
    pods = [Pod(namespace, manifest, image, number) for number in (1, 2, 3)]
    records = [
        f"--host-record={name}.{namespace.name}.svc.cluster.local,{pod.address}"
        for (kind, name), item in namespace.objects().items()
        if kind == "Service" and item["spec"]["clusterIP"] == "None"
        if item["spec"]["selector"].items() <= manifest["metadata"]["labels"].items()
        for pod in pods
    ]
    dns = start_dns(*records)
    for pod in pods:
        pod.start()
    for pod in pods:
        pod.wait_until_ready()
    return pods, dns


def stop(pods):
    for pod in pods:
        pod.process.terminate()
    for pod in pods:
        assert pod.process.wait(PATIENCE) == 0, f"{pod.root.name} has failed while stopping"
