"""Rollouts by the real controllers: after `helm upgrade`, and after a sync as by Argo CD."""

import json
import re
import secrets

import pods
from controllers import DNS_CACHE, Nodes, add_volumes
from envoy import Envoy, Load
from kubernetes import RELEASE, Api, Namespace
from support import HOST, request, run, wait_for
from values import RULES

VALUES = {"rules": {"files": {"web.yaml": RULES}}, "http": {"enabled": True}, "admin": {"enabled": True}}
USED = 9000


def spend(pod: pods.Pod) -> None:
    descriptor = {"entries": [{"key": "masked_remote_address", "value": "customer"}], "hitsAddend": USED}
    assert request(pod.address, 8080, "/json", "POST", {"domain": "web", "descriptors": [descriptor]})[0] == 200


def assert_used(all_pods: list[pods.Pod]) -> None:
    """Uses subcommands without flags, as `kubectl exec` would."""
    for pod in all_pods:
        assert "ready, " in run(*pod.command("status")).stdout
        usage = pod.command("usage", "web", "masked_remote_address=customer", "--json")
        wait_for(f"{USED} used", lambda usage=usage: json.loads(run(*usage).stdout)["usage"]["used"] == USED)


def syncs_keep_the_counts(api: Api, image: pods.Image) -> None:
    namespace, values = Namespace(api, "syncs"), {**VALUES, "drainSeconds": 1}
    nodes = Nodes(namespace, image, dns_cache=0)
    assert namespace.sync(values) == []
    spend(nodes.replace_all()[0])

    token = secrets.token_hex()
    namespace.put("Secret", "token", {"admin-token": token})
    assert namespace.sync({**values, "admin": {"enabled": True, "tokenSecret": "token"}}) == ["Secret"]
    new = nodes.replace_all()
    assert_used(new)
    assert request(new[0].address, 8082, "/status", headers={"Authorization": f"Bearer {token}"})[0] == 200

    namespace.put("Secret", "copy", namespace.files("Secret", f"{RELEASE}-secret"))
    for _ in range(2):
        assert namespace.sync({**values, "existingSecret": "copy"}) == []
    new = nodes.replace_all()
    assert_used(new)
    nodes.stop()
    print(f"{USED} used permits have survived a second sync, a new token, and the move to existingSecret")


def printed_cluster(notes: str) -> str:
    """Returns the cluster for Envoy that the chart prints, with the DNS server of the pods."""
    (cluster,) = re.findall(r"^- name: peerlimit\n(?:  .*\n)+", notes, re.MULTILINE)
    resolver = {
        "@type": "type.googleapis.com/envoy.extensions.network.dns_resolver.cares.v3.CaresDnsResolverConfig",
        "resolvers": [{"socket_address": {"address": HOST, "port_value": 53}}],
    }
    config = json.dumps({"name": "envoy.network.dns_resolver.cares", "typed_config": resolver})
    return f"{cluster}  typed_dns_resolver_config: {config}\n  # /etc/envoy\n"


def roll_out(api: Api, image: pods.Image, kind: str) -> None:
    namespace = Namespace(api, kind.lower())
    values = {**VALUES, "drainSeconds": 5, "snapshots": {"enabled": kind == "StatefulSet", "storageClass": "local"}}
    cluster = printed_cluster(namespace.helm("install", values))
    nodes = Nodes(namespace, image, dns_cache=0)
    spend(nodes.replace_all()[0])
    envoy = Envoy(f"envoy-{namespace.name}", {"unused": ""}, lambda _: cluster)
    nodes.wait("the first decision", lambda: envoy.statuses(3, 1) == [200])

    # The worst moment: the cache is filled just before the rollout.
    load, nodes.dns_cache = Load(envoy, range(3, 7)), DNS_CACHE
    namespace.helm("upgrade", {**values, "podAnnotations": {"turn": "2"}})
    new = nodes.replace_all()
    results = load.finish()
    assert all(set(counts) == {200} for counts in results.values()), results
    assert_used(new)
    envoy.stop()
    nodes.stop()
    print(
        f"none of {sum(counts.total() for counts in results.values())} requests has failed in the rollout of a {kind}"
    )


def no_request_fails(api: Api, image: pods.Image) -> None:
    add_volumes(api, "local")
    for kind in ("Deployment", "StatefulSet"):
        roll_out(api, image, kind)
