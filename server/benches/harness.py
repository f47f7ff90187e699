"""The build, the processes and the HTTP client of the benchmarks. All traffic is on loopback."""

import os
import re
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

PATIENCE = 60
ROOT = Path(__file__).resolve().parents[2]
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve()


def cargo(*arguments):
    subprocess.run(["cargo", "--quiet", *arguments, "--locked", "--target-dir", TARGET], cwd=ROOT, check=True)


def build(profile, *options):
    """Builds the server, and returns the folder with the program."""
    cargo("build", "--profile", profile, "--package", "peerlimit-server", *options)
    return TARGET / profile


def wait_for(what, probe):
    """Polls until `probe` returns a true value."""
    end = time.monotonic() + PATIENCE
    while not (found := probe()):
        if time.monotonic() > end:
            sys.exit(f"timed out waiting for {what}")
        time.sleep(0.05)
    return found


class Process:
    """A program that runs until `stack` is closed."""

    def __init__(self, stack, command, env=None):
        self.file = Path(stack.enter_context(tempfile.NamedTemporaryFile()).name)
        self.child = subprocess.Popen(command, stderr=stack.enter_context(self.file.open("w")), env=env)
        stack.callback(self.child.wait)
        stack.callback(self.child.kill)

    def log(self):
        return self.file.read_text()


class Server(Process):
    """A server on free ports. `command` ends with its rule file and options."""

    def __init__(self, stack, command, env=None):
        super().__init__(stack, [*command, "--port=0", "--grpc-port=0", "--admin=0", "--gossip=127.0.0.1:0"], env or {})
        wait_for("the server", lambda: "serve: ready" in self.log() or self.child.poll() is not None)
        assert self.child.poll() is None, self.log()

    def port(self, name):
        return int(re.search(rf'port="{name}" address=[\d.]+:(\d+)', self.log())[1])


class Connection:
    """An HTTP/1.1 connection to a port on loopback."""

    def __init__(self, port):
        self.socket = socket.create_connection(("127.0.0.1", port), PATIENCE)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.reader = self.socket.makefile("rb")

    def call(self, requests, depth=50):
        """Sends `depth` requests at a time, and returns the status and the body of each response."""
        responses = []
        for start in range(0, len(requests), depth):
            some = requests[start : start + depth]
            self.socket.sendall(b"".join(some))
            responses += [self.read() for _ in some]
        return responses

    def read(self):
        status, length = int(self.reader.readline().split()[1]), 0
        while (line := self.reader.readline().lower()) != b"\r\n":
            if line.startswith(b"content-length:"):
                length = int(line[15:])
        return status, self.reader.read(length)


def reserve_port(stack):
    """Returns a port that stays free until `stack` is closed, for a program that also sets `SO_REUSEADDR`."""
    reserved = stack.enter_context(socket.socket())
    reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reserved.bind(("127.0.0.1", 0))
    return reserved.getsockname()[1]


def request(path, fields="", method="GET", body=""):
    length = f"content-length: {len(body)}\r\n" if body else ""
    return f"{method} {path} HTTP/1.1\r\nhost: localhost\r\n{fields}{length}\r\n{body}".encode()
