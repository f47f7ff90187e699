"""Two copies of the chart in one release: their alerts, and their network policies."""

import json
import re
import shutil
from typing import Any

from kubernetes import CHART, rendered
from monitoring import target_labels
from support import write

Object = dict[str, Any]
ON = {"enabled": True}
COPIES = ("edge", "inner")


def release() -> list[Object]:
    """Returns the objects of a release in which only the first copy has an admin port."""
    dependencies = [{"name": "peerlimit-server", "version": "*", "alias": name} for name in COPIES]
    chart = {"apiVersion": "v2", "name": "both", "version": "1.0.0", "dependencies": dependencies}
    write("both/Chart.yaml", json.dumps(chart))
    shutil.copytree(CHART, "both/charts/peerlimit-server")
    values = {name: {"nameOverride": name, "serviceMonitor": ON, "alerts": ON} for name in COPIES}
    values["edge"]["admin"] = ON
    return rendered(values, "both", "both")


def spec(objects: list[Object], kind: str, copy: str) -> Object:
    (found,) = (it for it in objects if (it["kind"], it["metadata"]["name"]) == (kind, f"both-{copy}"))
    return found["spec"]


def alerts_select_only_their_copy(objects: list[Object]) -> None:
    services = [it for it in objects if it["kind"] == "Service"]
    labels = {copy: target_labels(spec(objects, "ServiceMonitor", copy), services) for copy in COPIES}
    for copy in COPIES:
        assert labels[copy]["job"] == "both", labels
        (group,) = spec(objects, "PrometheusRule", copy)["groups"]
        selectors = [it for rule in group["rules"] for it in re.findall(r"\w+{[^}]*}", rule["expr"])]
        assert len(selectors) >= len(group["rules"]) > 0
        for selector in selectors:
            terms = {(name, value) for name, value in re.findall(r'(\w+)="(.*?)"', selector) if name in labels[copy]}
            assert [it for it in COPIES if terms <= labels[it].items()] == [copy], selector


def pods_reach_the_admin_ports_of_their_copy(objects: list[Object]) -> None:
    for copy, expected in [("edge", {7946, 8082}), ("inner", {7946})]:
        policy = spec(objects, "NetworkPolicy", copy)
        peers = [{"podSelector": spec(objects, "Deployment", copy)["selector"]}]
        for direction, side in [("egress", "to"), ("ingress", "from")]:
            ports = (port for rule in policy[direction] if rule.get(side) == peers for port in rule["ports"])
            assert {it["port"] for it in ports if it["protocol"] == "TCP"} == expected, (copy, direction)


def check() -> None:
    objects = release()
    alerts_select_only_their_copy(objects)
    pods_reach_the_admin_ports_of_their_copy(objects)
    print("two copies in one release have their own alerts, and their policies admit `top` between pods")
