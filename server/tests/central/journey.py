"""A service goes through the guide's page "Kubernetes", with the programs, manifests and commands as they are printed."""

import math
import pathlib
from collections.abc import Callable

import pods
from controllers import DNS_CACHE, Nodes, Object, add_volume, is_ready, pods_of
from guide import PROGRAMS, blocks, changed, section
from kubernetes import Api, Namespace
from shell import Shell
from support import HOST, request, run, write

IMAGE = "registry.example.com/api"
IMAGES = {f"{IMAGE}:1": "first", f"{IMAGE}:dns": "dns", f"{IMAGE}:2": "snapshots"}
# The quota of the program, which regains one permit in eight hours.
QUOTA = 3
# `kubectl logs` needs a real kubelet. For a Deployment, it prints the log of one pod.
KUBECTL_LOGS = """kubectl() {
    if [[ $1 == logs && $2 == deployment/* ]]; then
        cat "logs/$(command kubectl get pods --selector "app=${2#*/}" -o jsonpath='{.items[0].metadata.name}')"
    else
        command kubectl "$@"
    fi
}"""


def ask(address: str) -> int:
    return request(address, 8080, "/")[0]


class WatchedNodes(Nodes):
    """Links the log of each pod into `logs`. Once the quota is spent, asks each ready pod during each wait."""

    is_spent = False
    refusals = 0

    def wait(self, what: str, condition: Callable[[], object]) -> None:
        def watch() -> object:
            for it in pods_of(self.namespace):
                if self.is_spent and is_ready(it) and "deletionTimestamp" not in it["metadata"]:
                    status = ask(it["status"]["podIP"])
                    assert status == 429, f"{it['metadata']['name']} has answered {status} during the wait for {what}"
                    self.refusals += 1
            return condition()

        super().wait(what, watch)

    def _create(self, manifest: Object) -> pods.Pod:
        pod, link = super()._create(manifest), pathlib.Path("logs", manifest["metadata"]["name"])
        # Each real pod has a default route, by which the program chooses its address.
        run("ip", "-netns", f"pod{pod.number}", "route", "add", "default", "via", HOST)
        link.parent.mkdir(exist_ok=True)
        link.unlink(missing_ok=True)
        link.symlink_to(f"../{pod.root.name}.log")
        return pod


def install(shell: Shell, nodes: WatchedNodes) -> None:
    """Starts the pods while DNS repeats that there are none, and spends the quota."""
    page = section("kubernetes", "Kubernetes")
    write("api.yaml", blocks(page, "yaml")[0])
    *commands, check = blocks(page, "sh")[0].splitlines()
    started = nodes.wait_for_new_pods(lambda: shell.run(" && ".join(commands)))
    shell.run(f"until (($({check} | wc -l) == 2)); do sleep 1; done")

    assert [ask(started[0].address) for _ in range(QUOTA + 1)] == [200] * QUOTA + [429]
    # A request can overtake the count, but only a pod that counts alone admits the whole quota.
    for pod in started[1:]:
        nodes.wait("the other pods", lambda pod=pod: pod.log().count("member up") >= 2)
        assert 429 in [ask(pod.address) for _ in range(QUOTA)], "the pods count separately"
    nodes.is_spent = True


def roll_out(shell: Shell, nodes: Nodes) -> None:
    # The worst moment: the cache is filled just before the rollout.
    nodes.dns_expiry = 0
    nodes.wait_for_new_pods(lambda: shell.run(f"kubectl set image deployment/api api={IMAGE}:dns"))


def move_to_snapshots(shell: Shell, nodes: Nodes) -> None:
    page = section("kubernetes", "With snapshots")
    write("api.yaml", changed(pathlib.Path("api.yaml").read_text(), blocks(page, "diff")[-1]))
    commands = "".join(blocks(page, "sh")).replace("\\\n", "").splitlines()
    assert commands, "the section has no commands"
    nodes.wait_for_new_pods(lambda: shell.run(" && ".join(commands)))
    assert sorted(it["metadata"]["name"] for it in pods_of(nodes.namespace)) == ["api-0", "api-1", "api-2"]


def delete_all_pods(shell: Shell, nodes: Nodes) -> None:
    def delete() -> None:
        # Otherwise, a new pod could copy the counts from one that is still stopping.
        nodes.next_start = math.inf
        shell.run("kubectl delete pods --selector app=api --wait=false")
        nodes.wait("the end of all pods", lambda: not nodes.running)
        nodes.next_start = 0

    for pod in nodes.wait_for_new_pods(delete):
        assert "snapshot restored" in pod.log(), pod.log()


def spent_quota_stays_spent(api: Api) -> None:
    # The page's claims have no storage class. Neither have those that earlier checks leave, so reserve the volumes.
    for number in range(3):
        add_volume(api, claimRef={"namespace": "default", "name": f"counts-api-{number}"})
    images = {name: pods.BareImage(PROGRAMS / program) for name, program in IMAGES.items()}
    nodes = WatchedNodes(Namespace(api, "default"), images, DNS_CACHE)
    shell = Shell(nodes)
    shell.run(KUBECTL_LOGS)
    for step in (install, roll_out, move_to_snapshots, delete_all_pods):
        step(shell, nodes)
        print(f"the guide's service has passed {step.__name__}")
    shell.process.communicate()
    nodes.stop()
    print(f"a spent quota has refused all {nodes.refusals} requests in these steps")
