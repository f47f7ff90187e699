"""A real Envoy with the configuration of the manual."""

import collections
import http.client
import itertools
import pathlib
import re
import textwrap
import threading
import time

from support import PATIENCE, SERVER, project, request, spawn, wait_for, write

PORTS = itertools.count(8000, 2)


def example(name):
    """Returns a configuration that the manual links to."""
    return (SERVER / "examples" / name).read_text()


def replaced(text, pattern, new):
    text, count = re.subn(pattern, lambda _: new, text, flags=re.DOTALL)
    assert count, f"no {pattern!r} in {text}"
    return text


class Envoy:
    def __init__(self, name, files, edit=lambda cluster: cluster):
        """`files` are the entries of a TLS Secret. `edit` changes the cluster of the manual."""
        self.port, self.folder = next(PORTS), pathlib.Path(name).absolute()
        self.renew(files)
        cluster = textwrap.indent(edit(example("envoy-cluster.yaml")), "    ")
        config = replaced(example("envoy.yaml"), r"    - name: peerlimit\n.*?(?=    - name: app)", cluster)
        # Envoy's admin port is the service, and a busy machine needs longer timeouts.
        config += f"admin: {{ address: {{ socket_address: {{ address: 127.0.0.1, port_value: {self.port + 1} }} }} }}\n"
        for old, new in [
            ("0.0.0.0, port_value: 8000", f"127.0.0.1, port_value: {self.port}"),
            ("port_value: 3000", f"port_value: {self.port + 1}"),
            (r"timeout: \ds", "timeout: 30s"),
            ("/etc/envoy", str(self.folder)),
        ]:
            config = replaced(config, old, new)
        write(self.folder / "client.yaml", replaced(example("envoy-client.yaml"), "/etc/envoy", str(self.folder)))
        options = ["--service-node", name, "--service-cluster", name, "--concurrency", 2, "--disable-hot-restart"]
        self.process = spawn(name, "envoy", "-c", write(self.folder / "envoy.yaml", config), *options, "-l", "warn")
        wait_for(name, lambda: self.admin("/ready") == "LIVE\n")

    def renew(self, files):
        project(self.folder / "tls", files)

    def admin(self, path):
        assert self.process.poll() is None, f"{self.folder.name} has exited"
        return request("127.0.0.1", self.port + 1, path)[1]

    def wait_for_healthy(self, count):
        health = r"peerlimit::\S+::health_flags::healthy"
        wait_for(f"{count} healthy servers", lambda: len(re.findall(health, self.admin("/clusters"))) == count)

    def connect(self, client):
        """Opens a connection from the address 127.0.0.CLIENT."""
        return http.client.HTTPConnection("127.0.0.1", self.port, PATIENCE, (f"127.0.0.{client}", 0))

    def statuses(self, client, count):
        connection = self.connect(client)
        return [get(connection) for _ in range(count)]

    def stop(self):
        self.process.kill()
        self.process.wait()


def get(connection):
    connection.request("GET", "/ready")
    response = connection.getresponse()
    response.read()
    return response.status


class Load:
    """Sends up to 50 requests per second for each client, and counts the results by client."""

    def __init__(self, envoy, clients):
        self.is_done = False
        self.results = {client: collections.Counter() for client in clients}
        self.threads = [threading.Thread(target=self._send, args=(envoy, it), daemon=True) for it in clients]
        for thread in self.threads:
            thread.start()

    def _send(self, envoy, client):
        connection = envoy.connect(client)
        while not self.is_done:
            try:
                result = get(connection)
            except (OSError, http.client.HTTPException) as error:
                result = repr(error)
            self.results[client][result] += 1
            time.sleep(0.02)

    def finish(self):
        self.is_done = True
        for thread in self.threads:
            thread.join()
        return self.results
