"""Runs the commands of a page."""

import os
import subprocess

from controllers import Nodes
from support import write


class Shell:
    """An operator's shell, in the current folder. The nodes act while it runs a command."""

    def __init__(self, nodes: Nodes) -> None:
        self.nodes = nodes
        variables = {**os.environ, "KUBECONFIG": str(nodes.namespace.api.config)}
        with open("shell.log", "a") as log:
            self.process = subprocess.Popen("bash", stdin=subprocess.PIPE, stdout=log, stderr=log, env=variables)

    def run(self, command: str) -> None:
        status = write("status", "")
        self.process.stdin.write(f"{command}\necho $? >{status}\n".encode())
        self.process.stdin.flush()
        self.nodes.wait(command, status.read_text)
        assert status.read_text() == "0\n", command
