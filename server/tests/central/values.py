"""The values of the chart: all options, and mistakes."""

import json
import re
import tomllib

from kubernetes import CHART
from support import SERVER, run, write

QUOTA = 20
# The client 127.0.0.2 has a small quota. No check sees the end of the window.
RULES = f"""domain: web
descriptors:
  - key: masked_remote_address
    rate_limit: {{ unit: year, requests_per_unit: 100000000 }}
  - key: masked_remote_address
    value: 127.0.0.2/32
    rate_limit: {{ unit: year, requests_per_unit: {QUOTA} }}
"""
TLS = {"secret": "server-tls", "clientCaSecret": "server-tls", "clientName": "envoy.example.com"}
ADDITION = {"enabled": True, "labels": {"release": "monitoring"}}
# Each option, except for the two `existing` ones, which exclude others.
EVERYTHING = {
    "image": {"repository": "localhost:5000/server", "tag": "1.10", "pullPolicy": "Never", "pullSecrets": ["pull"]},
    "rules": {"files": {"web.yaml": RULES}},
    "clusterName": 'shop:$(HOME)#"1"',
    "clusterDomain": "cluster.local.",
    "sizing": {"countsMiB": 64, "ruleItems": 256, "connections": 16, "calls": 128, "threads": 2, "extraMiB": 100, "cpu": 0.5},
    "grpc": {"tls": TLS},
    "http": {"enabled": True, "tls": TLS},
    "admin": {"enabled": True, "tls": TLS},
    "drainSeconds": 5,
    "snapshots": {"enabled": True, "size": "2Gi", "storageClass": "fast"},
    "networkPolicy": {
        "clients": [{"ipBlock": {"cidr": "10.0.0.0/24", "except": ["10.0.0.128/28"]}}],
        "admins": [{"podSelector": {"matchExpressions": [{"key": "role", "operator": "In", "values": ["admin"]}]}}],
    },
    "serviceMonitor": ADDITION,
    "alerts": ADDITION,
    "dashboard": ADDITION,
    "env": {"SHADOW_MODE": False, "LOG_LEVEL": "info", "NEAR_LIMIT_RATIO": 1000000},
    "podLabels": {"team": "true", "app.kubernetes.io/name": "ignored"},
    "podAnnotations": {"note": "a: b"},
    "nodeSelector": {"kubernetes.io/os": "linux"},
    "tolerations": [{"key": "edge", "operator": "Exists"}],
    "affinity": {"podAntiAffinity": {}},
    "priorityClassName": "system-cluster-critical",
    "user": 1000000,
}
# Each mistake, with a part of its error.
MISTAKES = [
    ({"replicaCount": 3}, "replicaCount"),
    ({"replicas": 0}, "replicas"),
    ({"replicas": "three"}, "replicas"),
    ({"image": {"tag": 1.10}}, "tag"),
    ({"image": {"repository": "example.com/server:1"}}, "repository"),
    ({"rules": {"files": {"web.txt": RULES}}}, "web.txt"),
    ({"rules": {"files": {".web.yaml": RULES}}}, ".web.yaml"),
    ({"rules": {"files": {"web.yaml": ""}}}, "web.yaml"),
    ({"rules": {"files": {"web.yaml": {"domain": "web"}}}}, "web.yaml"),
    ({"rules": {"files": {"web.yaml": RULES}, "existingConfigMap": "rules"}}, "only one of"),
    ({"sizing": {"countsMiB": "1Gi"}}, "countsMiB"),
    ({"sizing": {"threads": None}}, "threads"),
    ({"grpc": {"tls": {"enabled": True}}}, "enabled"),
    ({"grpc": {"tls": {"clientCaSecret": "ca"}}}, "secret"),
    ({"grpc": {"tls": {"secret": "tls", "clientName": "envoy"}}}, "clientCaSecret"),
    ({"grpc": {"tls": {**TLS, "clientName": "spiffe://a/b"}}}, "clientName"),
    ({"http": {"tls": TLS}}, "needs http.enabled"),
    ({"admin": {"enabled": "false"}}, "enabled"),
    ({"drainSeconds": "10s"}, "drainSeconds"),
    ({"snapshots": {"size": "1GB"}}, "size"),
    ({"networkPolicy": {"clients": [{"namespaceSelector": {"name": "edge"}}]}}, "namespaceSelector"),
    ({"alerts": {"enabled": True}}, "needs serviceMonitor.enabled"),
    ({"env": {"PEERLIMIT_MAX_MEMORY": "1GiB"}}, "conflicts"),
    ({"env": {"GRPC_SERVER_USE_TLS": True}}, "conflicts"),
    ({"existingSecret": "test-secret"}, "Helm would delete"),
    ({"sizing": {"cpu": "0"}}, "cpu"),
    *(
        ({"grpc": {"tls": {**TLS, "clientName": name}}}, "clientName")
        for name in ("a..b", "10.0.0.256", "10.0.0", ":::", "a-.b", "a" * 64)
    ),
    ({"networkPolicy": {"clients": [{"ipBlock": {"cidr": "10.0.0.0/8", "exept": ["10.1.0.0/16"]}}]}}, "exept"),
    ({"networkPolicy": {"clients": [{"ipBlock": {"cidr": "10.0.0.1"}}]}}, "cidr"),
    ({"networkPolicy": {"admins": [{"podSelector": {"matchExpressions": [{"key": "a", "operator": "in"}]}}]}}, "operator"),
    ({"tolerations": [{"name": "edge", "operator": "Exists"}]}, "tolerations"),
    ({"podLabels": {"a b": "c"}}, "a b"),
    ({"env": {"PEERLIMIT_ADVERTISE": "10.0.0.1:7946"}}, "conflicts"),
    ({"user": 0}, "user"),
]


def check():
    run("helm", "lint", "--strict", CHART)
    version = tomllib.loads((SERVER / "Cargo.toml").read_text())["package"]["version"]
    versions = re.findall(r"^(?:version|appVersion): (.*)", (CHART / "Chart.yaml").read_text(), re.MULTILINE)
    assert versions == [version, version], f"the chart has the versions {versions}, but the server has {version}"
    for values, cause in MISTAKES:
        result = run("helm", "template", "test", CHART, "--values", write("values.json", json.dumps(values)), check=False)
        assert result.returncode and cause in result.stderr, f"{values}: {result.stderr}"
    for name in ("10.0.0.1", "2001:db8::1", "envoy", "_a.1b.Example.com"):
        values = {"grpc": {"tls": {**TLS, "clientName": name}}}
        run("helm", "template", "test", CHART, "--values", write("values.json", json.dumps(values)))
    for name in ("1st", "a.b", "a" * 53):
        assert "the release's name" in run("helm", "template", name, CHART, check=False).stderr, name
    print(f"the chart rejects {len(MISTAKES)} mistakes")
