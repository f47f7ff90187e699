"""The guide's recipe for Docker Swarm, on a model of a task's interfaces and of Swarm's DNS."""

import re
import subprocess

import tomllib

import pods
from controllers import NUMBERS
from support import HOST, SERVER, request, run, spawn, wait_for, write

RULES = "{domain: web, descriptors: [{key: user, rate_limit: {unit: year, requests_per_unit: 5}}]}"


def start_task(program: str, number: int) -> subprocess.Popen[bytes]:
    # The network of the pods stands for the ingress network. The default route leads to a bridge of the task's host.
    for command in [
        f"link add overlay{number} up master overlay type veth peer name eth1 netns pod{number}",
        f"link add gateway{number} up type veth peer name eth2 netns pod{number}",
        f"-netns pod{number} address add 10.20.0.{number}/24 dev eth1",
        f"-netns pod{number} address add 172.18.0.3/16 dev eth2",
        f"-netns pod{number} link set eth1 up",
        f"-netns pod{number} link set eth2 up",
        f"-netns pod{number} route add default via 172.18.0.1",
    ]:
        run("ip", *command.split())
    guide = (SERVER.parent / "src/guide/platforms.md").read_text()
    (recipe,) = re.findall(r"## Docker Swarm\n.*?```toml\n(.*?)```", guide, re.DOTALL)
    settings = {**tomllib.loads(recipe), "bind": "0.0.0.0:7946", "name_servers": f"{HOST}:53", "secret": "ab" * 32}
    variables = [f"PEERLIMIT_{name.upper()}={value}" for name, value in settings.items()]
    server = [program, "swarm.yaml", "--host=0.0.0.0", "--exact", "--refuse-on-timeout", "--exact-timeout=30s"]
    return spawn(f"task-{number}", "ip", "netns", "exec", f"pod{number}", "env", *variables, *server)


def members(address: str) -> int:
    return int(re.search(r"^peerlimit_members\S* (\d+)", request(address, 8080, "/metrics")[1], re.MULTILINE)[1])


def check(program: str) -> None:
    write("swarm.yaml", RULES)
    run("ip", "link", "add", "overlay", "up", "type", "bridge")
    numbers = [next(NUMBERS) for _ in range(3)]
    tasks = [start_task(program, number) for number in numbers]
    addresses = [f"10.0.0.{number}" for number in numbers]
    # The lookups fail until the tasks are healthy.
    wait_for("healthy tasks", lambda: all(request(it, 8080, "/ready/counts")[0] == 200 for it in addresses))
    dns = pods.start_dns(*(f"--host-record=tasks.api,10.20.0.{number}" for number in numbers))
    wait_for("three members", lambda: all(members(address) == 3 for address in addresses))
    body = {"domain": "web", "descriptors": [{"entries": [{"key": "user", "value": "ann"}]}]}
    statuses = [request(address, 8080, "/json", "POST", body)[0] for address in addresses * 5]
    assert statuses == [200] * 5 + [429] * 10, statuses
    for process in (dns, *tasks):
        process.kill()
        process.wait()
    print("with the recipe for Swarm, three tasks have formed a cluster, and admitted 5 of 15 requests")
