"""The nodes on which the real scheduler places the pods."""

from controllers import Object, add_node, pods_of
from kubernetes import Api, Namespace
from support import wait_for

ZONE = "topology.kubernetes.io/zone"


def placement(api: Api, name: str, values: Object) -> list[str]:
    namespace = Namespace(api, name)
    namespace.helm("install", values)

    def nodes() -> list[str]:
        return sorted(it["spec"]["nodeName"] for it in pods_of(namespace) if "nodeName" in it["spec"])

    wait_for("the scheduler", lambda: len(nodes()) == 3)
    return nodes()


def check(api: Api) -> None:
    nodes = placement(api, "no-zones", {})
    assert nodes == ["large", "small-1", "small-2"], nodes
    for name, cores in [("a-1", 16), ("a-2", 16), ("a-3", 16), ("b-1", 2), ("c-1", 2)]:
        add_node(api, name, cores, {ZONE: name[0], "pool": "zones"})
    nodes = placement(api, "zones", {"nodeSelector": {"pool": "zones"}})
    assert [name[0] for name in nodes] == ["a", "b", "c"], nodes
    print("the pods are spread over nodes without zones, and over zones")
