"""The dashboard and the alerts, with a real Prometheus that scrapes the pods."""

import json
import re
import urllib.parse

from kubernetes import RELEASE
from support import request, spawn, wait_for, write


def query(expression):
    status, text = request("127.0.0.1", 9090, "/api/v1/query?" + urllib.parse.urlencode({"query": expression}))
    assert status == 200, f"{expression}: {text}"
    return json.loads(text)["data"]["result"]


def target_labels(monitor, services):
    """Returns the labels that the Prometheus Operator gives to all targets of a ServiceMonitor."""
    candidates = (item["metadata"] for item in services)
    (service,) = (it for it in candidates if monitor["selector"]["matchLabels"].items() <= it["labels"].items())
    return {"namespace": service["namespace"], "service": service["name"], "job": service["labels"][monitor["jobLabel"]]}


def scrape_config(objects, pods):
    """Returns the targets that the Prometheus Operator would derive from the ServiceMonitor."""
    monitor = objects["ServiceMonitor", RELEASE]["spec"]
    labels = target_labels(monitor, (item for (kind, _), item in objects.items() if kind == "Service"))
    service = objects["Service", labels["service"]]
    (endpoint,) = monitor["endpoints"]
    (port,) = (port["targetPort"] for port in service["spec"]["ports"] if port["name"] == endpoint["port"])
    targets = {"targets": [f"{pod.address}:{port}" for pod in pods], "labels": labels}
    return {"job_name": labels["job"], "metrics_path": endpoint["path"], "static_configs": [targets]}


def check(namespace, pods):
    objects = namespace.objects()
    rules = objects["PrometheusRule", RELEASE]["spec"]
    config = {
        "global": {"scrape_interval": "1s"},
        "rule_files": [str(write("alerts.json", json.dumps(rules)))],
        "scrape_configs": [scrape_config(objects, pods)],
    }
    file = write("prometheus.json", json.dumps(config))
    process = spawn("prometheus", "prometheus", f"--config.file={file}", "--web.listen-address=127.0.0.1:9090")
    wait_for("Prometheus", lambda: request("127.0.0.1", 9090, "/-/ready")[0] == 200)
    wait_for("two scrapes of each pod", lambda: len(query("count_over_time(peerlimit_ready[1m]) >= 2")) == 3)

    def filled(text):
        text = text.replace("$service", f"{RELEASE}-peers")
        return text.replace("$job", RELEASE).replace("$namespace", namespace.name).replace("$__rate_interval", "1m")

    (text,) = objects["ConfigMap", f"{RELEASE}-dashboard"]["data"].values()
    dashboard = json.loads(filled(text))
    panels = [target["expr"] for panel in dashboard["panels"] for target in panel["targets"]]
    for expression in panels:
        wait_for(f"data for {expression}", lambda: query(expression))
    for variable in (it for it in dashboard["templating"]["list"] if it["type"] == "query"):
        selector, label = re.fullmatch(r"label_values\((.*), (\w+)\)", variable["query"]).groups()
        assert label in query(selector)[0]["metric"], variable

    alerts = [rule for group in rules["groups"] for rule in group["rules"]]
    for alert in alerts:
        selectors = re.findall(r"\w+{[^}]*}", alert["expr"])
        assert len(selectors) == alert["expr"].count("peerlimit_") > 0, alert
        for selector in selectors:
            series = wait_for(f"data for {selector}", lambda: query(selector))
            for label in re.findall(r"\$labels\.(\w+)", alert["annotations"]["summary"]):
                assert label in series[0]["metric"], f"{selector} has no label {label}"
        wait_for(f"{alert['alert']} to be silent", lambda: not query(alert["expr"]))
    process.kill()
    process.wait()
    print(f"{len(panels)} queries of the dashboard and {len(alerts)} alerts have data; no alert fires")
