"""Processes, waiting, HTTP and certificates."""

import http.client
import json
import pathlib
import ssl
import subprocess
import time

SERVER = pathlib.Path(__file__).resolve().parents[2]
# The address of this process on the network of the pods.
HOST = "10.0.0.254"
# How long a check waits for anything, in seconds. It is long, because the machine may be busy.
PATIENCE = 120


def run(*words, check=True, **options):
    result = subprocess.run([*map(str, words)], capture_output=True, text=True, timeout=PATIENCE, **options)
    assert not check or result.returncode == 0, f"{words}: {result.stdout}{result.stderr}"
    return result


def spawn(name, *words):
    """Starts a program with a log in the current folder. All programs end with the namespace of .ci/central."""
    with open(f"{name}.log", "a") as log:
        return subprocess.Popen([*map(str, words)], stdin=subprocess.DEVNULL, stdout=log, stderr=log)


def wait_for(what, probe):
    """Polls until `probe` returns a true value."""
    deadline, last = time.monotonic() + PATIENCE, None
    while time.monotonic() < deadline:
        try:
            if last := probe():
                return last
        except (OSError, http.client.HTTPException) as error:
            last = error
        time.sleep(0.1)
    raise AssertionError(f"timed out waiting for {what}; last result: {last}")


def request(host, port, path, method="GET", body=None, headers=None, tls=None):
    """Returns the status and the body of a response. `body` is sent as JSON."""
    if tls:
        connection = http.client.HTTPSConnection(host, port, timeout=PATIENCE, context=tls)
    else:
        connection = http.client.HTTPConnection(host, port, timeout=PATIENCE)
    try:
        connection.request(method, path, body and json.dumps(body), headers or {})
        response = connection.getresponse()
        return response.status, response.read().decode()
    finally:
        connection.close()


def write(path, text):
    path = pathlib.Path(path).absolute()
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def project(folder, files, mode=0o644, group=0):
    """Replaces all files of a folder at once, as the kubelet does."""
    folder, version = pathlib.Path(folder), f"..{time.time_ns()}"
    for name, text in files.items():
        path = write(folder / version / name, text)
        path.chmod(mode)
        run("chgrp", group, path)
    (folder / "..next").symlink_to(version)
    (folder / "..next").rename(folder / "..data")
    for name in files:
        if not (folder / name).is_symlink():
            (folder / name).symlink_to(f"..data/{name}")


class Authority:
    def __init__(self, name):
        self.name = name
        self._create(name, name, 30)

    def _create(self, file, name, days, *options, kind="rsa:2048"):
        key = ["-newkey", *kind.split(), "-nodes", "-keyout", f"{file}.key"]
        run("openssl", "req", "-x509", *key, "-subj", f"/CN={name}", "-days", days, "-out", f"{file}.crt", *options)

    def issue(self, name, days=10, kind="rsa:2048"):
        """Returns the entries of a Secret, as cert-manager writes them. The addresses are those of HTTPS clients."""
        addresses = "IP:127.0.0.1,IP:10.0.0.1,IP:10.0.0.2,IP:10.0.0.3"
        extensions = ["-addext", f"subjectAltName=DNS:{name},{addresses}", "-addext", "basicConstraints=CA:false"]
        self._create("issued", name, days, "-CA", f"{self.name}.crt", "-CAkey", f"{self.name}.key", *extensions, kind=kind)
        files = {"tls.crt": "issued.crt", "tls.key": "issued.key", "ca.crt": f"{self.name}.crt"}
        return {entry: pathlib.Path(file).read_text() for entry, file in files.items()}

    def client(self, name):
        """Returns the TLS settings of a client with this name."""
        self.issue(name)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(f"{self.name}.crt")
        context.load_cert_chain("issued.crt", "issued.key")
        return context
